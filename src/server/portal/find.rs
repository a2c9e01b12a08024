//! The search page: one field that accepts the key id shown by a locked machine, a host name or a
//! user.

use std::collections::BTreeSet;
use std::sync::Arc;

use askama::Template;
use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse as _, Redirect};
use holdfast_client::views::{KeyView, key_of_path};
use holdfast_core::domain::{KeyIdPrefix, ProtectorId, REASONS, ReasonCode};
use holdfast_proto::v1;
use holdfast_proto::v1::find_keys_request::Query as KeyQuery;
use serde::{Deserialize, Serialize};

use super::Portal;
use super::disclose::DiscloseForm;
use super::frame::Frame;
use super::person::PortalUser;
use super::response::{Failure, HandlerResult, show};

/// The report in which the portal searches for devices by host name or user.
const REPORT: &str = "computer-compliance";
const COLUMNS: [&str; 4] = ["Device ID", "Computer Name", "Device Users", "Last Contact"];

#[derive(Deserialize)]
pub(super) struct Search {
    #[serde(default)]
    q: String,
}

/// A device in the results of a portal search by host name or user.
#[derive(Debug, Serialize)]
struct FoundDevice {
    device_id: String,
    host_name: String,
    users: String,
    last_contact: String,
}

#[derive(Template, Serialize)]
#[template(path = "search.html")]
struct SearchPage {
    #[serde(skip)]
    frame: Frame,
    #[serde(rename = "query")]
    wanted: String,
    keys: Vec<KeyView>,
    truncated: bool,
    /// Existing key id prefixes (eight digits) that sound like the searched one.
    sound_alike: Vec<String>,
    devices: Vec<FoundDevice>,
}

/// The page of one key, with its disclosure form.
#[derive(Template, Serialize)]
#[template(path = "key.html")]
struct KeyPage {
    #[serde(skip)]
    frame: Frame,
    key: KeyView,
    /// The volume's newest key, if the page shows an older one; otherwise `None`.
    newest: Option<KeyView>,
    #[serde(skip)]
    asked: DiscloseForm,
    #[serde(skip)]
    reasons: &'static [ReasonCode],
    /// The error or warning to show with the disclosure form; empty if there is none.
    #[serde(skip)]
    fault: String,
}

impl KeyPage {
    /// Returns the device's users, one per line.
    fn known(&self) -> String {
        self.key.users.join("\n")
    }
}

/// Parses a key id or prefix as people copy it: with braces and whitespace, in either case.
fn key_query(text: &str) -> Option<KeyQuery> {
    let bare: String = text.chars().filter(|c| !c.is_whitespace() && !"{}".contains(*c)).collect();
    if let Ok(prefix) = bare.parse::<KeyIdPrefix>() {
        return Some(KeyQuery::KeyIdPrefix(prefix.to_string()));
    }
    bare.parse::<ProtectorId>().ok().map(|id| KeyQuery::KeyId(id.to_string()))
}

impl Portal {
    async fn find_keys(
        &self,
        person: &PortalUser,
        query: KeyQuery,
    ) -> Result<v1::FindKeysResponse, Failure> {
        let request_id = holdfast_core::runtime::random_uuid().to_string();
        let request = v1::FindKeysRequest { request_id, query: Some(query) };
        Ok(self.recovery().find_keys(person.api_request(request)).await?.into_inner())
    }

    /// Finds devices whose host name contains `text`, or that have `text` as a user.
    async fn find_devices(
        &self,
        person: &PortalUser,
        text: &str,
    ) -> Result<Vec<FoundDevice>, Failure> {
        let report = || v1::RunReportRequest { report: REPORT.to_owned(), ..Default::default() };
        let by_name = v1::RunReportRequest { computer: text.to_owned(), ..report() };
        let by_user = v1::RunReportRequest { user: text.to_owned(), ..report() };
        let mut found = self.devices(person, by_name, COLUMNS).await?;
        found.extend(self.devices(person, by_user, COLUMNS).await?);
        let mut seen = BTreeSet::new();
        found.retain(|[device_id, ..]| seen.insert(device_id.clone()));
        Ok(found
            .into_iter()
            .map(|[device_id, host_name, users, last_contact]| FoundDevice {
                device_id,
                host_name,
                users,
                last_contact,
            })
            .collect())
    }

    /// Renders the page of a key, with the submitted form and its error if there is one.
    pub(super) async fn key_page(
        &self,
        person: &PortalUser,
        key: v1::KeySummary,
        (asked, fault): (DiscloseForm, String),
    ) -> HandlerResult {
        let (key, mut newest) = (KeyView::from(key), None);
        if key.is_older() {
            let (device_id, volume_id) = (key.device_id.clone(), key.volume_id.clone());
            let request =
                v1::ListKeysRequest { device_id, volume_id, page_size: 1, ..Default::default() };
            let keys =
                self.recovery().list_keys(person.api_request(request)).await?.into_inner().keys;
            newest = KeyView::newest(keys);
        }
        let frame = self.frame(person)?;
        Ok(show(person, &KeyPage { frame, key, newest, asked, reasons: &REASONS, fault }))
    }

    /// Finds the key that a URL path segment names.
    pub(super) async fn find_key(
        &self,
        person: &PortalUser,
        id: &str,
    ) -> Result<v1::KeySummary, Failure> {
        let (id, version) = key_of_path(id);
        let found = self.find_keys(person, KeyQuery::KeyId(id.to_owned())).await?;
        let unknown = || {
            let message = "No key has this id: check its digits.";
            Failure::new(http::StatusCode::NOT_FOUND, "UNKNOWN_KEY", message)
        };
        let is_it = |key: &v1::KeySummary| version == 0 || key.version == version;
        found.keys.into_iter().find(is_it).ok_or_else(unknown)
    }
}

pub(super) async fn search(
    State(portal): State<Arc<Portal>>,
    person: PortalUser,
    Query(Search { q }): Query<Search>,
) -> HandlerResult {
    let wanted = q.trim().to_owned();
    let (mut found, mut devices) = (v1::FindKeysResponse::default(), Vec::new());
    if let Some(query) = key_query(&wanted) {
        found = portal.find_keys(&person, query).await?;
        // One id may belong to two devices: the one that escrowed the key, and one named by an
        // import.
        let which = |key: &v1::KeySummary| (key.protector_id.clone(), key.device_id.clone());
        let keys: BTreeSet<_> = found.keys.iter().map(which).collect();
        if keys.len() == 1
            && let Some(key) = found.keys.first()
        {
            return portal.key_page(&person, key.clone(), Default::default()).await;
        }
    }
    let frame = portal.frame(&person)?;
    if wanted.is_empty() && !frame.finds_keys && !person.json {
        return Ok(Redirect::to(frame.home()).into_response());
    }
    if found.keys.is_empty() && !wanted.is_empty() && frame.reads_devices {
        devices = portal.find_devices(&person, &wanted).await?;
    }
    let v1::FindKeysResponse { keys, truncated, sound_alike, .. } = found;
    let keys = keys.into_iter().map(KeyView::from).collect();
    Ok(show(&person, &SearchPage { frame, wanted, keys, truncated, sound_alike, devices }))
}

pub(super) async fn key(
    State(portal): State<Arc<Portal>>,
    person: PortalUser,
    Path(id): Path<String>,
) -> HandlerResult {
    let key = portal.find_key(&person, &id).await?;
    portal.key_page(&person, key, Default::default()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_id_is_parsed_as_copied_and_other_text_is_a_name() {
        for text in ["1854c11f", " 1854C11F ", "{1854C11F}"] {
            assert_eq!(
                key_query(text),
                Some(KeyQuery::KeyIdPrefix("1854c11f".to_owned())),
                "{text}"
            );
        }
        let id = "1854c11f-6b44-08b0-91db-121a2fbf9ac0";
        for text in ["{1854C11F-6B44-08B0-91DB-121A2FBF9AC0}", "1854c11f6b4408b0 91db121a2fbf9ac0"]
        {
            assert_eq!(key_query(text), Some(KeyQuery::KeyId(id.to_owned())), "{text}");
        }
        for name in ["PC-123", "alice", "1854c1", "CORP\\alice", ""] {
            assert_eq!(key_query(name), None, "{name}");
        }
    }
}
