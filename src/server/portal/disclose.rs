//! Disclosing a key. Its audit record is on a majority before it is opened; here it is only shown.

use std::sync::Arc;

use askama::Template;
use axum::extract::{Path, State};
use axum::response::IntoResponse as _;
use holdfast_client::views::{ApprovalView, KeyView, key_of_path};
use holdfast_client::wire;
use holdfast_core::domain::{FieldError, User};
use holdfast_proto::v1;
use http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use http::{HeaderValue, StatusCode};
use serde::{Deserialize, Serialize};

use super::Portal;
use super::answer::{Answer, Failure, show};
use super::frame::Frame;
use super::person::{Person, Sent};

/// What somebody asks for a key with: a form, or JSON with the same names.
#[derive(Debug, Clone, Deserialize)]
#[serde(default)]
pub(super) struct Asked {
    /// One for each page that was opened, so that a double click is one disclosure.
    #[serde(default)]
    pub(super) request_id: String,
    pub(super) reason: String,
    pub(super) reason_text: String,
    pub(super) user: String,
    pub(super) ticket: String,
    /// How the caller was verified.
    pub(super) verified: String,
    /// Number of the approval that it is made by; 0 for none.
    pub(super) approval_id: u64,
    /// Users of the computer as the page has shown them, a line each. Programs send none.
    pub(super) known: String,
    /// Whom the page has already said to be none of them.
    pub(super) stranger: String,
}

impl Default for Asked {
    fn default() -> Self {
        let (request_id, text) = (holdfast_core::runtime::draw_uuid().to_string(), String::new);
        let (reason, reason_text, user, ticket, verified) =
            (text(), text(), text(), text(), text());
        let (approval_id, known, stranger) = (0, text(), text());
        Self {
            request_id,
            reason,
            reason_text,
            user,
            ticket,
            verified,
            approval_id,
            known,
            stranger,
        }
    }
}

impl Asked {
    /// The same as was approved.
    pub(super) fn by(approval: &ApprovalView) -> Self {
        Self {
            reason: approval.reason.clone(),
            reason_text: approval.reason_text.clone(),
            user: approval.user.clone(),
            ticket: approval.ticket.clone(),
            approval_id: approval.approval_id,
            ..Self::default()
        }
    }

    /// What to say first if the key is for somebody who is not known at the computer. People borrow computers, so it is said once and
    /// refuses nothing.
    fn warning(&self) -> Option<String> {
        let user = wire::parse_user(self.user.trim()).ok()?;
        let known: Vec<_> = self.known.lines().collect();
        let is_known = |line: &&str| wire::parse_user(line).is_ok_and(|one| may_be(&one, &user));
        if known.is_empty() || known.iter().any(is_known) || self.stranger == self.user {
            return None;
        }
        let (user, known) = (self.user.trim(), known.join(", "));
        Some(format!(
            "{user} is not known at this computer; its users are {known}. People borrow computers: if you are sure who is calling, show the key all the same."
        ))
    }

    pub(super) fn user(&self) -> Result<Option<v1::User>, FieldError> {
        if self.user.trim().is_empty() {
            return Ok(None);
        }
        let user = wire::parse_user(self.user.trim())?;
        // Callers say their name without the domain, and the page shows whose computer it is.
        let is_it = |known: &User| {
            user.domain().is_empty() && known.name().eq_ignore_ascii_case(user.name())
        };
        let mut known = self.known.lines().filter_map(|line| wire::parse_user(line).ok());
        Ok(Some(wire::user(&known.find(is_it).unwrap_or(user))))
    }

    /// How the caller was verified stands behind the reason, in the audit record too.
    pub(super) fn reason(&self) -> v1::Reason {
        let verified = match self.verified.trim() {
            "" => String::new(),
            how => format!("caller verified: {how}"),
        };
        let parts = [self.reason_text.trim(), &verified];
        let parts: Vec<_> = parts.into_iter().filter(|part| !part.is_empty()).collect();
        v1::Reason { code: self.reason.clone(), text: parts.join("; ") }
    }

    fn request(&self, id: &str, with_package: bool) -> Result<v1::DiscloseKeyRequest, FieldError> {
        let (id, version) = key_of_path(id);
        Ok(v1::DiscloseKeyRequest {
            request_id: self.request_id.clone(),
            protector_id: id.to_owned(),
            version,
            reason: Some(self.reason()),
            user: self.user()?,
            ticket: self.ticket.trim().to_owned(),
            include_key_package: with_package,
            approval_id: self.approval_id,
        })
    }
}

/// Whether two names may be one account's: some people type it without the domain, or with the long name of that.
fn may_be(one: &User, other: &User) -> bool {
    let [a, b] = [one, other].map(|user| {
        let domain = user.domain().split('.').next().unwrap_or_default();
        (domain.to_ascii_lowercase(), user.name().to_ascii_lowercase())
    });
    a.1 == b.1 && (a.0 == b.0 || a.0.is_empty() || b.0.is_empty())
}

/// Place of the disclosure in the log.
#[derive(Serialize)]
struct Position {
    term: u64,
    index: u64,
}

/// A disclosed key.
#[derive(Template, Serialize)]
#[template(path = "disclosed.html")]
struct DisclosedPage {
    #[serde(skip)]
    frame: Frame,
    recovery_key: String,
    key: KeyView,
    audit_sequence: u64,
    position: Position,
    malformed: bool,
    repeated: bool,
    #[serde(skip)]
    asked: Asked,
}

impl DisclosedPage {
    fn is_bitlocker(&self) -> bool {
        self.key.protector_kind == "bitlocker"
    }

    fn is_snapd(&self) -> bool {
        self.key.protector_kind == "snapd"
    }

    /// The parts that a person reads out one by one, with their dashes: LUKS2 needs those typed.
    fn groups(&self) -> impl Iterator<Item = &str> {
        self.recovery_key.split_inclusive('-')
    }
}

/// A second person has to approve.
#[derive(Template)]
#[template(path = "second.html")]
struct SecondPage<'a> {
    frame: Frame,
    id: &'a str,
    asked: &'a Asked,
    why: &'a str,
}

pub(super) async fn key(
    State(portal): State<Arc<Portal>>,
    person: Person,
    Path(id): Path<String>,
    Sent(asked): Sent<Asked>,
) -> Answer {
    if let Some(warning) = asked.warning() {
        let key = portal.one_key(&person, &id).await?;
        let stranger = asked.user.clone();
        return portal.key_page(&person, key, (Asked { stranger, ..asked }, warning)).await;
    }
    let disclosed = match disclose(&portal, &person, (&id, &asked), false).await {
        Ok(disclosed) => disclosed,
        Err(failure) if person.json => return Err(failure),
        Err(failure) if ["APPROVAL_REQUIRED", "QUOTA_EXCEEDED"].contains(&&*failure.reason) => {
            let (frame, why) = (portal.frame(&person)?, &failure.message);
            // Asking for the approval is a request of its own.
            let asked = Asked { request_id: Asked::default().request_id, ..asked };
            let page = SecondPage { frame, id: &id, asked: &asked, why };
            return Ok(super::answer::page(&page));
        }
        // What was typed stays, so that only the fault has to be mended.
        Err(failure) if failure.status == StatusCode::BAD_REQUEST => {
            let key = portal.one_key(&person, &id).await?;
            return portal.key_page(&person, key, (asked, failure.message)).await;
        }
        Err(failure) => return Err(failure),
    };
    let v1::DiscloseKeyResponse { recovery_key, key, audit, position, malformed, repeated, .. } =
        disclosed;
    let v1::LogPosition { term, index } = position.unwrap_or_default();
    Ok(show(
        &person,
        &DisclosedPage {
            frame: portal.frame(&person)?,
            recovery_key,
            key: key.unwrap_or_default().into(),
            audit_sequence: audit.unwrap_or_default().sequence,
            position: Position { term, index },
            malformed,
            repeated,
            asked,
        },
    ))
}

/// The key package, as a file. With the request of the page that shows the key it is the same disclosure.
pub(super) async fn package(
    State(portal): State<Arc<Portal>>,
    person: Person,
    Path(id): Path<String>,
    Sent(asked): Sent<Asked>,
) -> Answer {
    let disclosed = disclose(&portal, &person, (&id, &asked), true).await?;
    if disclosed.key_package.is_empty() {
        let message = "No key package was escrowed with this key.";
        return Err(Failure::new(StatusCode::NOT_FOUND, "NO_KEY_PACKAGE", message));
    }
    let id = disclosed.key.unwrap_or_default().protector_id;
    let name = format!("attachment; filename=\"{id}.kpg\"");
    let headers = [
        (CONTENT_TYPE, HeaderValue::from_static("application/octet-stream")),
        (
            CONTENT_DISPOSITION,
            HeaderValue::from_str(&name).unwrap_or(HeaderValue::from_static("attachment")),
        ),
    ];
    Ok((headers, disclosed.key_package).into_response())
}

async fn disclose(
    portal: &Portal,
    person: &Person,
    (id, asked): (&str, &Asked),
    with_package: bool,
) -> Result<v1::DiscloseKeyResponse, Failure> {
    let request_id = person.request_id(&asked.request_id);
    let request = v1::DiscloseKeyRequest { request_id, ..asked.request(id, with_package)? };
    Ok(portal.recovery().disclose_key(person.ask(request)).await?.into_inner())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn how_the_caller_was_verified_is_part_of_the_reason() {
        let asked = |reason_text: &str, verified: &str| Asked {
            reason_text: reason_text.to_owned(),
            verified: verified.to_owned(),
            ..Asked::default()
        };
        for (text, verified, said) in [
            ("", "", ""),
            ("new mainboard", " ", "new mainboard"),
            ("", "called back", "caller verified: called back"),
            ("new mainboard", "called back", "new mainboard; caller verified: called back"),
        ] {
            assert_eq!(asked(text, verified).reason().text, said);
        }
        assert_ne!(asked("", "").request_id, asked("", "").request_id);
    }

    #[test]
    fn a_user_who_is_not_known_at_the_computer_is_warned_of_once() {
        let asked = |user: &str, known: &str, stranger: &str| Asked {
            user: user.to_owned(),
            known: known.to_owned(),
            stranger: stranger.to_owned(),
            ..Asked::default()
        };
        let known = "CORP\\alice\r\nCORP\\bob";
        for user in ["CORP\\Bob", "bob@corp", "bob@corp.example.org", " bob "] {
            assert_eq!(asked(user, known, "").warning(), None, "{user}");
        }
        for user in ["CORP\\eve", "OTHER\\bob", "eve"] {
            let warning = asked(user, known, "CORP\\mallory").warning().unwrap();
            assert!(warning.contains(user) && warning.contains("CORP\\alice, CORP\\bob"));
            assert_eq!(asked(user, known, user).warning(), None, "{user}");
            assert_eq!(asked(user, "", "").warning(), None, "nobody is known there");
        }
    }
}
