//! The rendering of audit records and their details.

use std::collections::BTreeSet;
use std::fmt;

use super::{Form, Wording, action, named, reason, refusal, role, server, time};
use crate::domain::{
    Actor, AuditAction, AuditCode, AuditDetails, AuditOutcome, AuditRecord, Detail, DetailKind,
    PersonalPart,
};

/// A disclosure limit, with the details of its previous and its new value.
struct Limit {
    label: &'static str,
    old: Detail,
    new: Detail,
}

/// The disclosure limits.
const LIMITS: [Limit; 5] = [
    Limit {
        label: "Keys per person and hour",
        old: Detail::OldRequesterPerHour,
        new: Detail::RequesterPerHour,
    },
    Limit {
        label: "Keys per person and day",
        old: Detail::OldRequesterPerDay,
        new: Detail::RequesterPerDay,
    },
    Limit {
        label: "Keys per hour in total",
        old: Detail::OldClusterPerHour,
        new: Detail::ClusterPerHour,
    },
    Limit {
        label: "Seconds for which an approval is valid",
        old: Detail::OldApprovalSeconds,
        new: Detail::ApprovalSeconds,
    },
    Limit {
        label: "Groups under dual control",
        old: Detail::OldDualControl,
        new: Detail::DualControl,
    },
];

/// The details that the short form omits. A page shows the mark of the clock separately.
const EXACT_ONLY: [Detail; 8] = [
    Detail::ClockInDoubt,
    Detail::BackupIndex,
    Detail::Incarnation,
    Detail::PolicyDigest,
    Detail::ShareSet,
    Detail::Installation,
    Detail::PresentedCertificate,
    Detail::PreviousCertificate,
];

/// The description of an audit record, apart from its time, caller, action and device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    /// Why the request was refused, whom it concerned, its reason and its details.
    pub about: String,
    /// What was changed from and to, which must not be shortened; may be empty.
    pub change: String,
}

/// The values that a record has changed.
#[derive(Default)]
struct Change {
    text: String,
    /// The details that `text` contains.
    covered: Vec<Detail>,
}

/// Returns the identities whose names the rendering of a record needs.
pub fn identities(record: &AuditRecord) -> BTreeSet<String> {
    // A record has the name that a person had when they acted.
    let server = record.actor.iter().filter(|actor| matches!(actor, Actor::Node(_)));
    let in_details = record.details.pairs().into_iter();
    let in_details = in_details.filter_map(|(detail, value)| identity_in(detail, value));
    in_details.chain(server.map(ToString::to_string)).collect()
}

/// Returns the identity that the value of a detail refers to, if it refers to one.
fn identity_in(detail: Detail, value: &str) -> Option<String> {
    match detail {
        Detail::Node
        | Detail::RefusingNode
        | Detail::FromNode
        | Detail::BackupNode
        | Detail::CopiedNodes
        | Detail::MissingNodes => Some(format!("node/{value}")),
        _ => (detail.kind() == DetailKind::Login).then(|| value.to_owned()),
    }
}

impl Wording {
    /// Describes the caller of a record.
    pub fn caller(&self, record: &AuditRecord) -> String {
        match &record.actor {
            _ if record.caller.is_erased() => format!("{} (erased)", record.caller_kind),
            Some(actor) if actor.is_operator() => {
                named(record.actor_name.as_str(), &actor.to_string(), self.form)
            }
            Some(actor) => self.identity(&actor.to_string()),
            None => "unknown".to_owned(),
        }
    }

    /// Describes all fields of a record that a table has no column for.
    pub fn summary(&self, record: &AuditRecord) -> Summary {
        let mut parts = Vec::new();
        if let AuditOutcome::Refused(code) = &record.outcome {
            parts.push(refusal(code));
        }
        if record.is_self_service() {
            parts.push("self-service".to_owned());
        }
        if record.subject.is_erased() {
            parts.push("(erased)".to_owned());
        }
        parts.extend(record.user.as_ref().map(|user| format!("for {user}")));
        parts.extend(record.reason.as_ref().map(|given| reason(given.code(), given.text())));
        if !record.ticket.is_empty() {
            parts.push(format!("ticket {}", record.ticket));
        }

        let change = self.change(record);
        parts.push(self.details(&record.details, &change.covered));
        parts.extend(record.protector.map(|key| format!("key {:.8}", key.to_string())));

        if self.form == Form::Exact {
            let volume = record.volume.filter(|_| record.protector.is_none());
            parts.extend(volume.map(|id| format!("volume {id}")));
            for part in PersonalPart::ALL {
                let erased: Vec<_> = record.erased.of(part).iter().map(u64::to_string).collect();
                if !erased.is_empty() {
                    parts.push(format!("{part} of {}", erased.join(" ")));
                }
            }
        }

        Summary { about: self.joined(parts), change: change.text }
    }

    /// Describes a record like [`Self::summary`], in one text.
    pub fn description(&self, record: &AuditRecord) -> String {
        let Summary { about, change } = self.summary(record);
        self.joined([about, change])
    }

    /// Describes only the details of a record, with what it has changed from and to.
    pub fn event(&self, record: &AuditRecord) -> String {
        let change = self.change(record);
        self.joined([self.details(&record.details, &change.covered), change.text])
    }

    /// Describes the first value of one detail, without the phrase around it.
    pub fn detail(&self, details: &AuditDetails, detail: Detail) -> Option<String> {
        details.get(detail).map(|value| self.value(details, detail, value))
    }

    /// Describes a setting that changes from `old` to `new`, or that keeps `old` if `new` is
    /// `None`.
    pub fn setting(&self, key: &str, old: &str, new: Option<&str>) -> String {
        let label = self.name(key).unwrap_or(key);
        let label = if self.form == Form::Short { format!("{label}:") } else { label.to_owned() };
        let shown = |value: &str| match self.form {
            Form::Exact => format!("\"{value}\""),
            Form::Short if value.is_empty() => "not set".to_owned(),
            Form::Short => format!("“{value}”"),
        };

        match new {
            Some(new) => format!("{label} from {} to {}", shown(old), shown(new)),
            None => format!("{label} stays {}", shown(old)),
        }
    }

    /// Joins the texts that are not empty.
    pub fn joined(&self, texts: impl IntoIterator<Item = String>) -> String {
        let texts: Vec<_> = texts.into_iter().filter(|text| !text.is_empty()).collect();
        texts.join(if self.form == Form::Short { " · " } else { "; " })
    }

    fn change(&self, record: &AuditRecord) -> Change {
        let details = &record.details;
        if let Some(key) = details.get(Detail::Setting) {
            let old = details.get(Detail::OldValue).or(details.get(Detail::KeptValue));
            let text = self.setting(key, old.unwrap_or_default(), details.get(Detail::NewValue));
            let covered = [Detail::Setting, Detail::OldValue, Detail::KeptValue, Detail::NewValue];
            return Change { text, covered: covered.into() };
        }

        let list = |detail, empty: &str| match details.all(detail) {
            [] => empty.to_owned(),
            values => values.join(", "),
        };

        let mut change = match record.action {
            _ if matches!(record.outcome, AuditOutcome::Refused(_)) => return Change::default(),
            AuditAction::Grant | AuditAction::Revoke => {
                let scope = |is_granted| if is_granted { "all devices" } else { "not granted" };
                let old = list(Detail::OldGroups, scope(details.has(Detail::OldAllDevices)));
                let new = list(Detail::Groups, scope(record.action == AuditAction::Grant));

                let covered = vec![Detail::Groups, Detail::OldGroups, Detail::OldAllDevices];
                Change { text: format!("from {old} to {new}"), covered }
            }
            AuditAction::DisclosurePolicy => {
                let changed = LIMITS
                    .into_iter()
                    .filter(|limit| details.all(limit.old) != details.all(limit.new));
                let lines = changed.map(|Limit { label, old, new }| {
                    format!("{label}: from {} to {}", list(old, "none"), list(new, "none"))
                });

                let covered = LIMITS.into_iter().flat_map(|limit| [limit.old, limit.new]).collect();
                Change { text: self.joined(lines), covered }
            }
            // A page turns this text into a link.
            AuditAction::CompliancePolicy if self.form == Form::Short => {
                let version = details.get(Detail::PolicyVersion);
                let text = version.map(|number| format!("What version {number} changed"));
                let covered = vec![Detail::PolicyVersion, Detail::ReplacedVersion];
                Change { text: text.unwrap_or_default(), covered }
            }
            // Each value that is changed has a record with its own setting.
            AuditAction::SettingChange
                if details.has(Detail::Settings) && !details.has(Detail::Event) =>
            {
                Change { text: String::new(), covered: vec![Detail::Settings] }
            }
            _ => return Change::default(),
        };

        if change.text.is_empty() {
            "Nothing changed".clone_into(&mut change.text);
        }

        change
    }

    /// Renders the details that are not `covered`.
    fn details(&self, details: &AuditDetails, covered: &[Detail]) -> String {
        let is_shown = |detail| {
            !covered.contains(&detail)
                && (self.form == Form::Exact || !EXACT_ONLY.contains(&detail))
        };
        details.render(is_shown, |detail, value| self.value(details, detail, value))
    }

    fn value(&self, details: &AuditDetails, detail: Detail, value: &str) -> String {
        let number = value.parse().unwrap_or_default();
        if let Some(identity) = identity_in(detail, value) {
            return match detail.kind() {
                // The record has the host that the server had at the time.
                DetailKind::Number if details.has(Detail::Host) => value.to_owned(),
                DetailKind::Number => server(number, self.name(&identity).unwrap_or_default()),
                _ => self.identity(&identity),
            };
        }

        let is_short = self.form == Form::Short;
        match detail {
            Detail::Event | Detail::Cause => {
                details.code(detail).map_or("", AuditCode::phrase).to_owned()
            }
            Detail::Operation => self.name(value).map_or_else(|| operation(value), str::to_owned),
            Detail::ProposedAction | Detail::FilterAction => action(value),
            Detail::Blocker => refusal(value),
            Detail::Settings => self.name(value).unwrap_or(value).to_owned(),
            Detail::GranteeGroup => {
                let name = details.get(Detail::GranteeGroupName).unwrap_or_default();
                format!("the members of {}", named(name, value, self.form))
            }
            Detail::Role => role(value),
            Detail::Roles => match value.split_once(':') {
                Some((name, group)) => format!("{} for {group}", role(name)),
                None => role(value),
            },
            Detail::VolumeKind | Detail::TestResult => value.replace('-', " "),
            Detail::Token
            | Detail::Binding
            | Detail::OtherDevice
            | Detail::FilterDevice
            | Detail::FilterKey
                if is_short =>
            {
                format!("{value:.8}")
            }
            Detail::Certificate if is_short => format!("{value:.15}…"),
            Detail::DetectedMs
            | Detail::BackupTimeMs
            | Detail::FilterSinceMs
            | Detail::FilterUntilMs => time(number),
            Detail::Days => counted(number, "day"),
            Detail::Devices => counted(number, "device"),
            Detail::Keys => counted(number, "key"),
            Detail::Seconds => {
                let mut units = [(86_400, "day"), (3600, "hour"), (60, "minute")].into_iter();
                let (size, unit) =
                    units.find(|(size, _)| number.is_multiple_of(*size)).unwrap_or((1, "second"));
                counted(number / size, unit)
            }
            _ => value.to_owned(),
        }
    }
}

/// Renders all details in the exact form, without names.
impl fmt::Display for AuditDetails {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Wording::default().details(self, &[]))
    }
}

/// Converts the name of an RPC to words in lower case.
fn operation(name: &str) -> String {
    let spaced = name.chars().flat_map(|c| c.is_uppercase().then_some(' ').into_iter().chain([c]));
    spaced.collect::<String>().trim().to_lowercase()
}

fn counted(count: u64, unit: &str) -> String {
    format!("{count} {unit}{}", if count == 1 { "" } else { "s" })
}
