//! Recovery Audit: who has searched for recovery keys and has got them, from the audit chain. The columns are MBAM's (MBAM 2.5, "Understanding
//! MBAM 2.5 stand-alone reports") and three more.

use holdfast_core::domain::{AuditAction, AuditOutcome, AuditRecord, is_called};
use holdfast_core::report::Cell;

use super::row::written;

/// Its columns.
pub const AUDIT_COLUMNS: [&str; 12] = [
    "Request Date and Time",
    "Audit Request Source",
    "Request Status",
    "Helpdesk User",
    "End User",
    "Computer",
    "Key Type",
    "Reason Description",
    "Ticket",
    "Recovery Key ID",
    "Device ID",
    "Audit Record",
];

/// What was asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyType {
    /// The recovery key itself.
    Password,
    /// Its id, as a search shows it.
    Id,
}

/// Which requests are wanted; what is empty or `None` limits nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Requests {
    /// By this person at the help desk.
    pub helpdesk_user: String,
    /// For this user, with or without the domain.
    pub end_user: String,
    /// Of this computer.
    pub computer: String,
    /// Those that were granted, or those that weren't.
    pub successful: Option<bool>,
    /// For this.
    pub key_type: Option<KeyType>,
}

impl KeyType {
    /// What a record is about; `None` if it is about no request for a key. What servers refuse before it comes to one goes by the name of the call.
    fn of(record: &AuditRecord) -> Option<Self> {
        let refused = |call: &str| {
            record.action == AuditAction::Refuse && record.detail.as_str().starts_with(call)
        };
        if record.action == AuditAction::Disclose || refused("DiscloseKey") {
            Some(Self::Password)
        } else if record.action == AuditAction::Find || refused("FindKeys") {
            Some(Self::Id)
        } else {
            None
        }
    }
}

impl Requests {
    /// Whether a record may have a line.
    pub fn are_in(record: &AuditRecord) -> bool {
        KeyType::of(record).is_some()
    }

    /// The line of a record whose device calls itself so now; `None` if it is not wanted.
    pub fn line(&self, record: &AuditRecord, computer: &str) -> Option<Vec<Cell>> {
        let key_type = KeyType::of(record)?;
        let successful = matches!(record.outcome, AuditOutcome::Ok | AuditOutcome::Repeated);
        let actor = record.actor.as_ref().map(ToString::to_string).unwrap_or_default();
        let helper = actor.strip_prefix("operator/").unwrap_or(&actor);
        // Somebody with an access token is `oidc/ISSUER#SUBJECT`.
        let subject = helper.rsplit_once('#').map_or(helper, |(_, subject)| subject);
        let user = record.user.as_ref();
        let (domain_user, name) =
            (user.map(written).unwrap_or_default(), user.map_or("", |user| user.name()));
        let is =
            |wanted: &str, found: &str| wanted.is_empty() || wanted.eq_ignore_ascii_case(found);
        let is_wanted = self.key_type.is_none_or(|wanted| wanted == key_type)
            && self.successful.is_none_or(|wanted| wanted == successful)
            && (is(&self.helpdesk_user, helper) || is(&self.helpdesk_user, subject))
            && (is(&self.end_user, &domain_user) || is(&self.end_user, name))
            && (self.computer.is_empty() || is_called(computer, &self.computer));
        if !is_wanted {
            return None;
        }
        let status = match successful {
            true => "Successful".to_owned(),
            false => format!("Failed ({})", record.outcome.as_str()),
        };
        let key_type = match key_type {
            KeyType::Password => "Recovery Key Password",
            KeyType::Id => "Recovery Key ID",
        };
        let reason =
            record.reason.as_ref().map(|reason| format!("{} {}", reason.code(), reason.text()));
        Some(vec![
            record.time.into(),
            if record.is_self_service() { "Self-Service Portal" } else { "Helpdesk" }.into(),
            status.into(),
            helper.into(),
            domain_user.into(),
            computer.into(),
            key_type.into(),
            reason.unwrap_or_default().trim().into(),
            record.ticket.to_string().into(),
            record.protector.map(|key| key.to_string()).unwrap_or_default().into(),
            record.device.map(|device| device.to_string()).unwrap_or_default().into(),
            record.sequence.into(),
        ])
    }
}

#[cfg(test)]
mod tests {
    use std::borrow::Cow;

    use holdfast_core::domain::{Reason, Text, Timestamp, User};

    use super::*;

    fn record(action: AuditAction, outcome: AuditOutcome, detail: &str) -> AuditRecord {
        AuditRecord {
            sequence: 7,
            time: Timestamp::from_millis(1),
            log_term: 1,
            log_index: 9,
            count: 1,
            actor: Some("operator/alice".parse().unwrap()),
            action,
            outcome,
            request_id: None,
            device: None,
            volume: None,
            protector: None,
            version: Default::default(),
            reason: Some(Reason::new("OTHER", "moved house").unwrap()),
            user: Some(User::new("CORP", "bob").unwrap()),
            ticket: Text::default(),
            detail: Text::free("detail", detail).unwrap(),
            address: None,
            previous_hash: [0; 32],
        }
    }

    #[test]
    fn requests_for_keys_have_a_line_and_other_records_none() {
        let refused = || AuditOutcome::Refused(Cow::Borrowed("ROLE_MISSING"));
        let disclosed = record(AuditAction::Disclose, AuditOutcome::Ok, "");
        let denied = record(AuditAction::Refuse, refused(), "DiscloseKey");
        let found = record(AuditAction::Find, AuditOutcome::Ok, "key 4812E034");
        let other = record(AuditAction::Refuse, refused(), "GrantRole");
        let line = |wanted: &Requests, record| {
            let line = wanted.line(record, "PC-1.corp.example");
            line.map(|cells| {
                assert_eq!(cells.len(), AUDIT_COLUMNS.len());
                [cells[2].clone(), cells[3].clone(), cells[4].clone(), cells[6].clone()]
            })
        };
        let all = Requests::default();
        let cells =
            |status: &str, kind: &str| Some([status, "alice", "CORP\\bob", kind].map(Cell::from));
        assert_eq!(line(&all, &disclosed), cells("Successful", "Recovery Key Password"));
        assert_eq!(line(&all, &denied), cells("Failed (ROLE_MISSING)", "Recovery Key Password"));
        assert_eq!(line(&all, &found), cells("Successful", "Recovery Key ID"));
        assert_eq!(line(&all, &other), None);
        for (wanted, takes) in [
            (Requests { computer: "pc-1".into(), ..all.clone() }, true),
            (Requests { computer: "pc".into(), ..all.clone() }, false),
            (Requests { end_user: "BOB".into(), ..all.clone() }, true),
            (Requests { end_user: "corp\\bob".into(), ..all.clone() }, true),
            (Requests { end_user: "CORP".into(), ..all.clone() }, false),
            (Requests { helpdesk_user: "bob".into(), ..all.clone() }, false),
            (Requests { successful: Some(false), ..all.clone() }, false),
            (Requests { key_type: Some(KeyType::Id), ..all.clone() }, false),
        ] {
            assert_eq!(line(&wanted, &disclosed).is_some(), takes, "{wanted:?}");
        }
    }
}
