//! For users: a key of their own computer, on a phone beside it.

use std::sync::Arc;

use askama::Template;
use axum::extract::{Path, State};
use holdfast_client::views::KeyView;
use holdfast_proto::v1;
use http::HeaderMap;
use serde::{Deserialize, Serialize};
use tonic::Code;

use super::Portal;
use super::answer::{Answer, Failure, show};
use super::person::{Person, Sent};
use super::words::{Words, words};

/// A computer and its keys.
#[derive(Debug, Serialize)]
struct Own {
    device_id: String,
    host_name: String,
    /// Volume by volume, the newest first.
    keys: Vec<KeyView>,
}

impl Own {
    /// Returns whether the computer has a key whose boot prompt shows no key ID.
    fn hides_key_id(&self) -> bool {
        self.keys.iter().any(|key| key.protector_kind != "bitlocker")
    }
}

/// What is around a page for users.
struct About<'a> {
    language: &'a str,
    words: &'a Words,
    token: &'a str,
    notice: &'a str,
    help_desk: &'a str,
}

#[derive(Template, Serialize)]
#[template(path = "own.html")]
struct OwnPage<'a> {
    #[serde(skip)]
    about: About<'a>,
    devices: Vec<Own>,
    #[serde(skip)]
    request_id: String,
    /// What is wrong with the form.
    #[serde(skip)]
    fault: String,
}

#[derive(Template, Serialize)]
#[template(path = "typing.html")]
struct TypingPage<'a> {
    #[serde(skip)]
    about: About<'a>,
    recovery_key: String,
    key: KeyView,
    audit_sequence: u64,
}

impl TypingPage<'_> {
    /// Returns how to type this kind of key.
    fn instructions(&self) -> &str {
        let words = self.about.words;
        match self.key.protector_kind {
            "bitlocker" => &words.typing_bitlocker,
            "snapd" => &words.typing_snapd,
            _ => &words.typing_luks2,
        }
    }

    /// Returns the groups with their dashes, which are part of a LUKS2 key.
    fn groups(&self) -> impl Iterator<Item = &str> {
        self.recovery_key.split_inclusive('-')
    }
}

/// Which key is asked for, and why.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Asked {
    request_id: String,
    reason: String,
    reason_text: String,
}

/// What went wrong, if a user can do something about it; for a program it stays as it is.
fn in_words(status: tonic::Status, words: &Words, person: &Person) -> Result<String, Failure> {
    match status.code() {
        _ if person.json => Err(status.into()),
        // Whoever has forgotten the reason chooses again.
        Code::InvalidArgument => Ok(status.message().to_owned()),
        Code::ResourceExhausted => Ok(words.enough.clone()),
        _ => Err(status.into()),
    }
}

impl Portal {
    fn about<'a>(&'a self, person: &'a Person, headers: &HeaderMap) -> About<'a> {
        let (language, words) = words(headers);
        let (notice, help_desk) = (&self.notice, &self.help_desk);
        About { language, words, token: &person.form, notice, help_desk }
    }

    async fn own_page(&self, person: &Person, headers: &HeaderMap, mut fault: String) -> Answer {
        let request = person.ask(v1::ListOwnKeysRequest {});
        let found = match self.recovery().list_own_keys(request).await {
            Ok(found) => found.into_inner(),
            Err(status) => {
                fault = in_words(status, &words(headers).1, person)?;
                v1::ListOwnKeysResponse::default()
            }
        };
        let mut devices: Vec<Own> = Vec::new();
        for key in found.keys.into_iter().map(KeyView::from) {
            match devices.last_mut().filter(|last| last.device_id == key.device_id) {
                Some(last) => last.keys.push(key),
                None => devices.push(Own {
                    device_id: key.device_id.clone(),
                    host_name: key.host_name.clone(),
                    keys: vec![key],
                }),
            }
        }
        let request_id = holdfast_core::runtime::draw_uuid().to_string();
        Ok(show(
            person,
            &OwnPage { about: self.about(person, headers), devices, request_id, fault },
        ))
    }
}

pub(super) async fn list(
    State(portal): State<Arc<Portal>>,
    person: Person,
    headers: HeaderMap,
) -> Answer {
    portal.own_page(&person, &headers, String::new()).await
}

pub(super) async fn disclose(
    State(portal): State<Arc<Portal>>,
    person: Person,
    headers: HeaderMap,
    Path(protector_id): Path<String>,
    Sent(asked): Sent<Asked>,
) -> Answer {
    let Asked { request_id, reason, reason_text } = asked;
    let request_id = person.request_id(&request_id);
    let reason = Some(v1::Reason { code: reason, text: reason_text });
    let request = v1::DiscloseOwnKeyRequest { request_id, protector_id, reason };
    let disclosed = match portal.recovery().disclose_own_key(person.ask(request)).await {
        Ok(disclosed) => disclosed.into_inner(),
        Err(status) => {
            let fault = in_words(status, &words(&headers).1, &person)?;
            return portal.own_page(&person, &headers, fault).await;
        }
    };
    Ok(show(
        &person,
        &TypingPage {
            about: portal.about(&person, &headers),
            recovery_key: disclosed.recovery_key,
            key: disclosed.key.unwrap_or_default().into(),
            audit_sequence: disclosed.audit.unwrap_or_default().sequence,
        },
    ))
}
