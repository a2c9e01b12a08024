//! The search page: one field that accepts the key id or LUKS UUID shown by a locked machine, a
//! host name, a serial number or a user.

use std::collections::BTreeSet;
use std::sync::Arc;

use askama::Template;
use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse as _, Redirect};
use holdfast_client::views::{
    ApprovalState, ApprovalView, DeletedKeyView, DeviceView, KeyInPath, KeyView, MissingKeyView,
    cell_text, parse_key_path,
};
use holdfast_core::domain::{REASONS, ReasonCode, SearchTerm, limits};
use holdfast_core::report::SearchWords;
use holdfast_core::report::{Column, Report};
use holdfast_proto::v1;
use holdfast_proto::v1::find_keys_request::Query as KeyQuery;
use holdfast_proto::v1::report_cell::Value;
use serde::Deserialize;

use super::disclose::DiscloseForm;
use crate::Portal;
use crate::access::person::PortalUser;
use crate::compliance::reports::{cell_in, is_lost};
use crate::layout::frame::Frame;
use crate::params::Params;
use crate::response::{self, Failure, HandlerResult};

/// The report in which the portal searches for devices by parts of names, or by user.
const REPORT: Report = Report::Devices;
/// Maximum number of devices that one search in [`REPORT`] returns.
const MAX_DEVICES: u32 = 20;

#[derive(Deserialize)]
pub(crate) struct Search {
    #[serde(default)]
    q: String,
}

/// A device in the results of a portal search.
#[derive(Debug)]
struct FoundDevice {
    device_id: String,
    host_name: String,
    users: String,
    serial_number: String,
    /// Whether the device is marked as lost.
    lost: bool,
    /// Whether the whole search term is one of the device's own names or ids.
    is_exact: bool,
    /// Whether an exact match is retired.
    is_retired: bool,
    /// When an exact match was first seen, in milliseconds since the Unix epoch.
    first_seen_ms: u64,
    /// The time of the last contact in milliseconds since the Unix epoch; 0 for never.
    last_contact_ms: u64,
    /// The attribute that matched, such as `serial-number`.
    matched_by: &'static str,
}

impl FoundDevice {
    /// Creates a device from its line of [`REPORT`].
    fn from_line(line: &v1::ReportLine, matched_by: &'static str) -> Result<Self, Failure> {
        let column_text = |column| cell_in(REPORT, line, column).map(cell_text);
        let Some(Value::TimeMs(last_contact_ms)) =
            cell_in(REPORT, line, Column::LastContact)?.value
        else {
            return Err(Failure::incomplete(Column::LastContact));
        };

        Ok(Self {
            device_id: column_text(Column::DeviceId)?,
            host_name: column_text(Column::ComputerName)?,
            users: column_text(Column::DeviceUsers)?,
            serial_number: column_text(Column::SerialNumber)?,
            lost: is_lost(line),
            is_exact: false,
            is_retired: false,
            first_seen_ms: 0,
            last_contact_ms,
            matched_by,
        })
    }
}

impl From<v1::Device> for FoundDevice {
    fn from(device: v1::Device) -> Self {
        let device = DeviceView::from(device);
        Self {
            users: device.users.join(", "),
            lost: device.lost.is_some(),
            is_exact: true,
            is_retired: device.retired.is_some(),
            first_seen_ms: device.first_seen_ms,
            serial_number: device.serial_number,
            last_contact_ms: device.last_contact_ms,
            matched_by: device.matched_by.unwrap_or_default(),
            device_id: device.device_id,
            host_name: device.host_name,
        }
    }
}

/// The total and the URL of the list of all matching devices. The search page shows only the first
/// few of them.
struct AllMatches {
    total: u64,
    href: String,
}

/// One way to search for devices that do not match exactly.
struct SimilarSearch {
    request: v1::RunReportRequest,
    /// The parameter that does the same search in the list of devices.
    filter: &'static str,
    /// The attribute by which the devices match.
    matched_by: &'static str,
}

#[derive(Template)]
#[template(path = "search.html")]
struct SearchPage {
    frame: Frame,
    wanted: String,
    keys: Vec<KeyView>,
    truncated: bool,
    /// The first eight digits of the ids that are similar to the searched one.
    sound_alike: Vec<String>,
    /// The matching key ids that devices have reported, if no stored key matches.
    missing: Vec<MissingKeyView>,
    /// Keys with the searched id that were deleted deliberately.
    deleted: Vec<DeletedKeyView>,
    devices: Vec<FoundDevice>,
    /// The list of all matches, if it has more than the page shows.
    more: Option<AllMatches>,
    /// Whether the search term matches the id of a key, as opposed to only the key's device.
    has_keys_by_id: bool,
    /// The devices that match exactly, and whose keys are among `keys`.
    exact: Vec<v1::DeviceMatch>,
}

impl SearchPage {
    /// Returns the devices that match exactly, newest first, each with its keys.
    fn owners(&self) -> Vec<(&FoundDevice, Vec<KeyView>)> {
        self.devices
            .iter()
            .filter(|device| self.is_owner(&device.device_id))
            .map(|device| (device, self.keys_of(device)))
            .collect()
    }

    /// Returns the keys that are shown under a device.
    fn keys_of(&self, device: &FoundDevice) -> Vec<KeyView> {
        self.keys.iter().filter(|key| self.owner_of(key) == device.device_id).cloned().collect()
    }

    /// Returns true if a key that is shown under a device is stored under another computer, whose
    /// name and users the key's page then shows.
    fn has_keys_of_another_name(&self, device: &FoundDevice) -> bool {
        self.keys_of(device).iter().any(|key| {
            key.device_id != device.device_id
                && !key.host_name.eq_ignore_ascii_case(&device.host_name)
        })
    }

    fn is_owner(&self, id: &str) -> bool {
        self.exact.iter().any(|device| device.device_id == id)
            && self.devices.iter().any(|device| device.device_id == id)
    }

    /// Returns the id of the device under which a key is shown. If exactly one device matches and
    /// no key matches by its id, all keys are shown under that device, including the keys of
    /// records that were merged with it.
    fn owner_of<'a>(&'a self, key: &'a KeyView) -> &'a str {
        match self.exact.as_slice() {
            [only] if !self.has_keys_by_id => &only.device_id,
            _ => &key.device_id,
        }
    }

    /// Returns the keys that are not shown under a device.
    fn listed_keys(&self) -> Vec<KeyView> {
        self.keys.iter().filter(|key| !self.is_owner(self.owner_of(key))).cloned().collect()
    }

    /// Returns the devices that the page lists without their keys.
    fn listed_devices(&self) -> Vec<&FoundDevice> {
        self.devices.iter().filter(|device| !self.is_owner(&device.device_id)).collect()
    }

    fn is_too_short_for_parts(&self) -> bool {
        SearchWords::new(&self.wanted).is_err()
    }
}

/// The page of one key, with its disclosure form.
#[derive(Template)]
#[template(path = "key.html")]
struct KeyPage {
    frame: Frame,
    key: KeyView,
    /// The volume's newest key, if the page shows an older one; otherwise `None`.
    newest: Option<KeyView>,
    /// The user's own open requests for the key.
    approvals: Vec<ApprovalView>,
    form: DiscloseForm,
    reasons: &'static [ReasonCode],
    /// The error or warning to show with the disclosure form; empty if there is none.
    fault: String,
}

impl KeyPage {
    /// Returns the device's users, one per line.
    fn known(&self) -> String {
        self.key.users.join("\n")
    }
}

impl Portal {
    pub(crate) async fn find_keys(
        &self,
        person: &PortalUser,
        query: KeyQuery,
    ) -> Result<v1::FindKeysResponse, Failure> {
        let request_id = holdfast_core::runtime::random_uuid().to_string();
        let request = v1::FindKeysRequest { request_id, query: Some(query) };
        Ok(self.call(person, request).await?)
    }

    /// Adds to `devices` the first devices that have `text` as a user, and then the first devices
    /// whose names contain the words of `text`. If a search has more matches than were added,
    /// returns their total and the URL of the full list.
    async fn add_similar_devices(
        &self,
        person: &PortalUser,
        text: &str,
        devices: &mut Vec<FoundDevice>,
    ) -> Result<Option<AllMatches>, Failure> {
        let base_request = || v1::RunReportRequest {
            report: REPORT.name().to_owned(),
            page_size: MAX_DEVICES,
            ..Default::default()
        };
        let by_user = v1::RunReportRequest { user: text.to_owned(), ..base_request() };
        let mut searches =
            vec![SimilarSearch { request: by_user, filter: "user", matched_by: "user" }];
        if SearchWords::new(text).is_ok() {
            let by_parts = v1::RunReportRequest { search: text.to_owned(), ..base_request() };
            searches.push(SimilarSearch {
                request: by_parts,
                filter: "search",
                matched_by: "part",
            });
        }

        let mut more = None;
        for search in searches {
            let report = self.report(person, search.request).await?;
            if report.total_devices > report.lines.len() as u64 {
                let href = Params::from([(search.filter, text)]).url("/devices");
                more = Some(AllMatches { total: report.total_devices, href });
            }

            for line in &report.lines {
                let device = FoundDevice::from_line(line, search.matched_by)?;
                if devices.iter().all(|other| other.device_id != device.device_id) {
                    devices.push(device);
                }
            }
        }

        Ok(more)
    }

    /// Renders the page of a key, with the submitted form and its error if there is one.
    pub(crate) async fn key_page(
        &self,
        person: &PortalUser,
        key: v1::KeySummary,
        form: DiscloseForm,
        fault: String,
    ) -> HandlerResult {
        let key = KeyView::from(key);
        let mut newest = None;
        if key.is_older() {
            let device_id = key.device_id.clone();
            let volume_id = key.volume_id.clone();
            let request =
                v1::ListKeysRequest { device_id, volume_id, page_size: 1, ..Default::default() };
            let keys = self.call(person, request).await?.keys;
            newest = KeyView::newest(keys);
        }

        let mut frame = self.frame(person)?;
        self.add_names(&mut frame, key.device_lost.iter().map(|mark| (&mark.by, mark.at_ms)))?;
        self.add_names(&mut frame, [(&key.imported_by, 0)])?;
        let approvals = self.own_approvals(person, &key.protector_id).await?;
        Ok(response::page(&KeyPage {
            frame,
            key,
            newest,
            approvals,
            form,
            reasons: &REASONS,
            fault,
        }))
    }

    /// Finds the key that a URL path segment names.
    pub(crate) async fn find_key(
        &self,
        person: &PortalUser,
        id: &str,
    ) -> Result<v1::KeySummary, Failure> {
        let KeyInPath { protector_id: id, version } = parse_key_path(id);
        let response = self.find_keys(person, KeyQuery::KeyId(id.to_owned())).await?;

        let accepts_any_version = version == 0;
        let key =
            response.keys.into_iter().find(|key| accepts_any_version || key.version == version);
        if let Some(key) = key {
            return Ok(key);
        }

        if let Some(key) = response.deleted.into_iter().next().map(DeletedKeyView::from) {
            let record = key.audit_sequence;
            let message = format!(
                "The key was deleted deliberately with its retired device (audit record {record})."
            );
            return Err(Failure::new(http::StatusCode::NOT_FOUND, "KEY_DELETED", message));
        }

        let message = match response.missing.into_iter().next() {
            Some(key) => MissingKeyView::from(key).in_words(),
            None => "No key has this id: check its digits.".to_owned(),
        };
        Err(Failure::new(http::StatusCode::NOT_FOUND, "UNKNOWN_KEY", message))
    }
}

pub(crate) async fn search(
    State(portal): State<Arc<Portal>>,
    person: PortalUser,
    Query(query): Query<Search>,
) -> HandlerResult {
    let wanted = query.q.trim().to_owned();
    let frame = portal.frame(&person)?;
    if wanted.is_empty() && !frame.finds_keys {
        return Ok(Redirect::to(frame.home()).into_response());
    }

    let mut response = v1::FindKeysResponse::default();
    let mut devices = Vec::new();
    let mut more = None;
    let mut has_keys_by_id = false;
    if !wanted.is_empty() {
        let term = SearchTerm::new("q", &wanted)?;
        // If the term looks like a key id, call the API even for a user who may not find keys, so
        // that the API refuses the search and audits the refusal.
        if frame.finds_keys || term.key_digits().is_some() {
            response = portal.find_keys(&person, KeyQuery::Term(term.to_string())).await?;
        }

        // Count a key id once per device, because one id may belong to two devices: the device that
        // escrowed the key, and a device that an import named.
        let keys: BTreeSet<_> = response
            .keys
            .iter()
            .map(|key| (key.protector_id.clone(), key.device_id.clone()))
            .collect();
        // A key id can also match a device, because the volume of an imported key has the same id
        // as the key. So the search still counts as one by key id if all found keys have that id.
        let digits = term.key_digits().map(|digits| digits.to_string());
        let has_id = |key: &v1::KeySummary| {
            let id = key.protector_id.replace('-', "");
            digits.as_ref().is_some_and(|digits| id.starts_with(digits))
        };
        let is_by_key_id =
            !keys.is_empty() && (response.devices.is_empty() || response.keys.iter().all(has_id));

        if is_by_key_id
            && keys.len() == 1
            && let Some(key) = response.keys.first()
        {
            return portal
                .key_page(&person, key.clone(), DiscloseForm::default(), String::new())
                .await;
        }

        has_keys_by_id = response.keys.iter().any(has_id);
        // Search for devices without checking the user's permission first, so that a user who may
        // not see devices gets the API's refusal instead of an empty result.
        if !is_by_key_id {
            let matches = portal.resolve_device(&person, &term).await?.matches;
            if matches.len() >= limits::MAX_REPLY_DEVICES {
                response.truncated = true;
            }
            devices = matches.into_iter().map(FoundDevice::from).collect();
            more = portal.add_similar_devices(&person, &wanted, &mut devices).await?;
        }
    }

    let v1::FindKeysResponse {
        keys, truncated, sound_alike, missing, deleted, devices: exact, ..
    } = response;
    let truncated = truncated || more.is_some();
    let deleted = deleted.into_iter().map(DeletedKeyView::from).collect();
    let missing = missing.into_iter().map(MissingKeyView::from).collect();
    let keys = KeyView::in_boot_order(keys);

    Ok(response::page(&SearchPage {
        frame,
        wanted,
        keys,
        truncated,
        sound_alike,
        missing,
        deleted,
        devices,
        more,
        has_keys_by_id,
        exact,
    }))
}

pub(crate) async fn key(
    State(portal): State<Arc<Portal>>,
    person: PortalUser,
    Path(id): Path<String>,
) -> HandlerResult {
    let key = portal.find_key(&person, &id).await?;
    portal.key_page(&person, key, DiscloseForm::default(), String::new()).await
}
