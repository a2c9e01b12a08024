//! The rows of the auditor's two lists.

use std::collections::BTreeMap;

use holdfast_auth::Operation;
use holdfast_client::parse_details;
use holdfast_client::views::user_text;
use holdfast_core::domain::{Actor, AuditAction, AuditOutcome, CallerKind, Detail, DetailKind};
use holdfast_proto::v1;

use super::wording;
use crate::Portal;
use crate::layout::cell::{Cell, Tone, reason_title};
use crate::layout::table::Row;
use crate::response::Failure;

/// Maximum number of characters of a record's details on a page. The CSV file has all of them.
const MAX_DETAIL_CHARS: usize = 240;
/// The text of a cell whose value was erased.
const ERASED: &str = "(erased)";

pub(super) fn is_erased(part: Option<&v1::Commitment>) -> bool {
    part.is_some_and(|part| part.erased_by != 0)
}

/// Returns the name of a device, as a link to its page.
fn computer(record: &v1::AuditRecord) -> Cell {
    let name = match record.host_name.as_str() {
        _ if record.device_id.is_empty() => record.host_name.clone(),
        _ if is_erased(record.subject.as_ref()) => ERASED.to_owned(),
        "" => format!("Device {:.8}", record.device_id),
        name => name.to_owned(),
    };
    Cell::device(&name, &record.device_id)
}

fn caller(record: &v1::AuditRecord) -> Cell {
    match record.actor.parse::<Actor>() {
        _ if is_erased(record.caller.as_ref()) => Cell::text(ERASED),
        Ok(Actor::Agent(id)) if record.device_id.parse().ok() == Some(id) => {
            Cell::text("The device")
        }
        Ok(actor) if actor.is_operator() => {
            Cell::person(&record.actor_name, &wording::actor(&actor))
        }
        Ok(actor) => Cell::text(wording::actor(&actor)),
        Err(_) => Cell::text("Unknown"),
    }
}

/// Joins the texts that are not empty.
fn joined<const N: usize>(texts: [&str; N]) -> String {
    texts.into_iter().filter(|text| !text.is_empty()).collect::<Vec<_>>().join(" · ")
}

fn shortened(text: &str) -> String {
    match text.char_indices().nth(MAX_DETAIL_CHARS).and_then(|(end, _)| text.get(..end)) {
        Some(beginning) => format!("{beginning}…"),
        None => text.to_owned(),
    }
}

/// Returns the mark of a record whose time is in doubt, or the empty string.
fn clock_mark(record: &v1::AuditRecord) -> &'static str {
    let is_in_doubt = record.details.iter().any(|one| one.name == Detail::ClockInDoubt.name());
    if is_in_doubt { Detail::ClockInDoubt.phrase() } else { "" }
}

/// Converts the audit record of a key request to its row.
pub(super) fn request(record: &v1::AuditRecord) -> Row {
    let operation = record.details.iter().find(|detail| detail.name == Detail::Operation.name());
    let is_search = record.action == AuditAction::Find.as_str()
        || operation.is_some_and(|operation| operation.value == Operation::FindKeys.name());
    let kind = match (is_search, record.caller_kind == CallerKind::SelfService.as_str()) {
        (true, _) => "Search",
        (false, false) => "Disclosure",
        (false, true) => "Self-service",
    };
    let (result, why) = match AuditOutcome::from(record.outcome.as_str()) {
        AuditOutcome::Ok | AuditOutcome::Repeated => {
            (Cell::badge("Successful", Tone::Good), String::new())
        }
        AuditOutcome::Refused(code) => (Cell::badge("Failed", Tone::Bad), wording::refusal(&code)),
    };
    let user = record.user.as_ref().map(user_text).unwrap_or_default();
    let reason = record.reason.clone().unwrap_or_default();
    Row::new([
        Cell::at(record.time_ms),
        caller(record),
        Cell::text(kind),
        result,
        computer(record),
        Cell::text(if is_erased(record.subject.as_ref()) { ERASED } else { &user }),
        Cell::prose(shortened(&joined([
            clock_mark(record),
            &why,
            reason_title(&reason.code),
            &reason.text,
        ]))),
        Cell::text(&record.ticket),
    ])
}

/// Converts any audit record to its row. What a change has changed is never shortened.
pub(super) fn record(portal: &Portal, record: &v1::AuditRecord) -> Result<Row, Failure> {
    let (details, mut names) = (parse_details(&record.details)?, BTreeMap::new());
    for (_, identity) in
        details.pairs().into_iter().filter(|(one, _)| one.kind() == DetailKind::Login)
    {
        let actor: Actor = identity.parse()?;
        let name = portal.backend.login_name(&actor)?;
        names.insert(identity, if name.is_empty() { wording::actor(&actor) } else { name });
    }
    let (result, why) = match AuditOutcome::from(record.outcome.as_str()) {
        AuditOutcome::Ok => (Cell::badge("OK", Tone::Good), String::new()),
        AuditOutcome::Repeated => (Cell::badge("Repeated", Tone::Neutral), String::new()),
        AuditOutcome::Refused(code) => {
            let times =
                if record.count > 1 { format!(" × {}", record.count) } else { String::new() };
            (Cell::badge(format!("Refused{times}"), Tone::Bad), wording::refusal(&code))
        }
    };
    let labelled = |label: &str, value: &str| {
        if value.is_empty() { String::new() } else { format!("{label} {value}") }
    };
    let reason = record.reason.clone().unwrap_or_default();
    let applied = record.action.parse().ok().filter(|_| why.is_empty());
    let (changed, covered) = wording::difference(applied, &details);
    let about = shortened(&joined([
        &why,
        if is_erased(record.subject.as_ref()) { ERASED } else { "" },
        &labelled("for", &record.user.as_ref().map(user_text).unwrap_or_default()),
        reason_title(&reason.code),
        &reason.text,
        &labelled("ticket", &record.ticket),
        &wording::details(&details, &covered, &names),
        &labelled("key", record.protector_id.get(..8).unwrap_or_default()),
    ]));
    let text =
        joined([&about, &changed, &labelled("address", &record.address), clock_mark(record)]);
    let link = details.number(Detail::PolicyVersion).map(|one| format!("/policies?version={one}"));
    Ok(Row::new([
        Cell::at(record.time_ms),
        caller(record),
        Cell::text(wording::action(&record.action)),
        result,
        computer(record),
        Cell::prose(text).to(link.unwrap_or_default()),
        Cell::text(record.sequence.to_string()),
    ]))
}
