//! The parts of the evidence about a device's keys, and about its connections with other records.

use holdfast_core::domain::User;
use holdfast_core::domain::limits::{MAX_EVIDENCE_DISCLOSURES, MAX_RELATED_DEVICES};
use holdfast_state::query::{Connection, DeviceEvidence, KeyRelation, StoredKeyFacts};

use super::{format_date, format_field, key_name};

pub(super) fn format_users(users: &[User]) -> String {
    users.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

fn describe_connection(connection: Connection) -> String {
    match connection {
        Connection::Record => "a merge, or the key's earlier record".to_owned(),
        Connection::KeyId(id) => format!("key id {id}"),
        Connection::Volume(id) => format!("volume {id}"),
        Connection::Firmware(id) => format!("firmware UUID {id}"),
        Connection::HostName => "the host name".to_owned(),
    }
}

/// Returns the label and the value of the field that explains why another record's key is listed.
pub(super) fn describe_relation(relation: KeyRelation) -> (&'static str, String) {
    match relation {
        KeyRelation::Held(connection) => ("Connected by", describe_connection(connection)),
        KeyRelation::Inherited(connection) => {
            let id = describe_connection(connection);
            ("Connected by", format!("{id}, which a later device has too"))
        }
        KeyRelation::Ended => {
            ("Claim", "an administrator has declared that this device lacks the key".to_owned())
        }
    }
}

/// Returns the lines about the marks of other records, which are not statements about this machine.
pub(super) fn marked_record_lines(facts: &DeviceEvidence) -> Vec<String> {
    let mut lines = Vec::new();
    for record in facts.marked_predecessors.iter().take(MAX_RELATED_DEVICES) {
        let lost = record.lost_at.map(|at| format!("lost since {}", format_date(at)));
        let held = record.held_at.map(|at| format!("under a hold since {}", format_date(at)));
        let marks = lost.into_iter().chain(held).collect::<Vec<_>>().join(", and ");
        let connection = describe_connection(record.connection);

        let text = format!("device {}, {marks}; connected by {connection}", record.id);
        lines.push(format_field("Restricted by", text));
    }
    lines.extend(omission(facts.marked_predecessors.len(), MAX_RELATED_DEVICES));
    lines
}

/// Returns the section about the keys that the list of volumes does not cover.
pub(super) fn stored_key_lines(facts: &DeviceEvidence) -> Vec<String> {
    if facts.stored_keys.is_empty() {
        return Vec::new();
    }

    let mut lines = vec!["\nIMPORTED KEYS, AND KEYS OF OTHER RECORDS THAT IT MAY HAVE".to_owned()];
    for key in facts.stored_keys.iter().take(MAX_EVIDENCE_DISCLOSURES) {
        lines.push(format!("  Key {}", key_name(key.key)));
        lines.extend(key_fields(facts, key).into_iter().map(|field| format!("  {field}")));
    }
    lines.extend(omission(facts.stored_keys.len(), MAX_EVIDENCE_DISCLOSURES));
    lines
}

fn key_fields(facts: &DeviceEvidence, key: &StoredKeyFacts) -> Vec<String> {
    let mut fields = vec![
        format_field("Dated", format_date(key.created_at.unwrap_or_default())),
        format_field("Volume", key.volume.map(|id| id.to_string()).unwrap_or_default()),
    ];

    match facts.relations.get(&key.key) {
        Some(relation) => {
            let record = format!("device {} ({})", key.device, key.host_name);
            let (label, text) = describe_relation(*relation);
            fields.extend([format_field("Stored under", record), format_field(label, text)]);
        }
        None => fields.push(format_field("Users", format_users(&key.users))),
    }
    if !key.former_users.is_empty() {
        fields.push(format_field("Former users", format_users(&key.former_users)));
    }
    fields
}

/// Returns the lines about the disclosures that concern the machine only as one of many clones.
pub(super) fn clone_lines(facts: &DeviceEvidence) -> Vec<String> {
    let sequences = &facts.disclosures_of_clones;
    if sequences.is_empty() {
        return Vec::new();
    }

    let newest = sequences.iter().rev().take(MAX_EVIDENCE_DISCLOSURES).rev();
    let newest = newest.map(ToString::to_string).collect::<Vec<_>>().join(", ");
    vec![
        format!(
            "  More than {MAX_RELATED_DEVICES} other records share an id with it, as clones of one"
        ),
        format!("  image do. Disclosures of their keys, which are not listed: {}", sequences.len()),
        format!("    The newest are the audit records {newest}."),
    ]
}

/// Returns the line that states how many of `total` items a list with a limit omits.
fn omission(total: usize, limit: usize) -> Option<String> {
    (total > limit).then(|| format!("  {} more are not listed.", total - limit))
}
