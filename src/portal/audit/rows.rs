//! The rows of the auditor's two lists.

use holdfast_auth::Operation;
use holdfast_client::parse_record;
use holdfast_core::domain::{Actor, AuditAction, AuditOutcome, AuditRecord, Detail};
use holdfast_core::wording::{self, Form, Summary, Wording, sentence};
use holdfast_proto::v1;

use crate::Portal;
use crate::controls::changes::page_wording;
use crate::layout::cell::{Cell, Tone};
use crate::layout::table::Row;
use crate::response::Failure;

/// Maximum number of characters of a record's details on a page. The CSV file has all of them.
const MAX_DETAIL_CHARS: usize = 240;
/// The text of a cell whose value was erased.
const ERASED: &str = "(erased)";

/// Returns the renderer of a record, which knows the console's labels of settings and rights.
fn record_wording(portal: &Portal, record: &AuditRecord) -> Result<Wording, Failure> {
    let keys = [Detail::Setting, Detail::Settings].map(|detail| record.details.all(detail));
    let mut wording = page_wording(keys.into_iter().flatten());
    wording.names.extend(portal.backend.wording(record)?.names);

    let refused = record.details.get(Detail::Operation);
    let operation = Operation::ALL.iter().find(|operation| Some(operation.name()) == refused);
    if let Some(operation) = operation.filter(|operation| !operation.is_for_devices())
        && let Some(right) = operation.right()
    {
        wording.names.insert(operation.name().to_owned(), right.description().to_owned());
    }

    Ok(wording)
}

/// Returns the name of a device, as a link to its page.
fn computer(record: &AuditRecord) -> Cell {
    let id = record.device.map(|id| id.to_string()).unwrap_or_default();
    let name = match record.host_name.as_str() {
        name if id.is_empty() => name.to_owned(),
        _ if record.subject.is_erased() => ERASED.to_owned(),
        "" => format!("Device {id:.8}"),
        name => name.to_owned(),
    };

    Cell::device(&name, &id)
}

fn caller(wording: &Wording, record: &AuditRecord) -> Cell {
    match &record.actor {
        _ if record.caller.is_erased() => Cell::text(ERASED),
        Some(Actor::Agent(id)) if record.device == Some(*id) => Cell::text("The device"),
        Some(person @ (Actor::Operator(_) | Actor::Oidc(_))) => {
            Cell::person(record.actor_name.as_str(), &person.to_string())
        }
        _ => Cell::text(sentence(&wording.caller(record))),
    }
}

fn shortened(text: &str) -> String {
    match text.char_indices().nth(MAX_DETAIL_CHARS).and_then(|(end, _)| text.get(..end)) {
        Some(beginning) => format!("{beginning}…"),
        None => text.to_owned(),
    }
}

/// Returns the mark of a record whose time is in doubt, or the empty string.
fn clock_mark(record: &AuditRecord) -> String {
    let is_in_doubt = record.details.has(Detail::ClockInDoubt);
    if is_in_doubt { Detail::ClockInDoubt.phrase() } else { "" }.to_owned()
}

/// Converts the audit record of a key request to its row.
pub(super) fn request(record: &v1::AuditRecord) -> Result<Row, Failure> {
    let record = &parse_record(record)?;
    let wording = Wording { form: Form::Short, ..Wording::default() };

    let is_search = record.action == AuditAction::Find
        || record.details.get(Detail::Operation) == Some(Operation::FindKeys.name());
    let kind = match (is_search, record.is_self_service()) {
        (true, _) => "Search",
        (false, false) => "Disclosure",
        (false, true) => "Self-service",
    };
    let (result, refusal) = match &record.outcome {
        AuditOutcome::Ok | AuditOutcome::Repeated => {
            (Cell::badge("Successful", Tone::Good), String::new())
        }
        AuditOutcome::Refused(code) => (Cell::badge("Failed", Tone::Bad), wording::refusal(code)),
    };

    let user = record.user.as_ref().map(ToString::to_string).unwrap_or_default();
    let reason = record.reason.as_ref().map(|given| wording::reason(given.code(), given.text()));
    let reason = wording.joined([clock_mark(record), refusal, reason.unwrap_or_default()]);

    Ok(Row::new([
        Cell::at(record.time.as_millis()),
        caller(&wording, record),
        Cell::text(kind),
        result,
        computer(record),
        Cell::text(if record.subject.is_erased() { ERASED } else { &user }),
        Cell::prose(shortened(&reason)),
        Cell::text(record.ticket.as_str()),
    ]))
}

/// Converts any audit record to its row. What a change has changed is never shortened.
pub(super) fn record(portal: &Portal, record: &v1::AuditRecord) -> Result<Row, Failure> {
    let record = &parse_record(record)?;
    let wording = record_wording(portal, record)?;

    let result = match &record.outcome {
        AuditOutcome::Ok => Cell::badge("OK", Tone::Good),
        AuditOutcome::Repeated => Cell::badge("Repeated", Tone::Neutral),
        AuditOutcome::Refused(_) if record.count > 1 => {
            Cell::badge(format!("Refused × {}", record.count), Tone::Bad)
        }
        AuditOutcome::Refused(_) => Cell::badge("Refused", Tone::Bad),
    };

    let Summary { about, change } = wording.summary(record);
    let address = record.address.map(|address| format!("address {address}")).unwrap_or_default();
    let text = wording.joined([shortened(&about), change, address, clock_mark(record)]);
    let version = record.details.number(Detail::PolicyVersion);
    let link = version.map(|version| format!("/policies?version={version}"));

    Ok(Row::new([
        Cell::at(record.time.as_millis()),
        caller(&wording, record),
        Cell::text(wording::action(record.action.as_str())),
        result,
        computer(record),
        Cell::prose(text).to(link.unwrap_or_default()),
        Cell::text(record.sequence.to_string()),
    ]))
}
