//! The requests that wait for a decision, and the people who can decide them.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_core::domain::{
    Actor, AuditAction, AuditOutcome, AuditRecord, Detail, ExemptionSubject, GroupName,
    LoginClaims, Right, Role, Timestamp, limits,
};

use super::mode::approval_refusal;
use super::{all_approvals, pending_changes_from};
use crate::query::access::credentials::{CredentialFilter, credentials};
use crate::query::access::denials::denied_by;
use crate::query::access::grants::applicable_grants;
use crate::query::access::people::credentials_from;
use crate::query::{key_record, key_scope, keys, read_record};
use crate::records::{ApprovalState, ExemptionRecord, Grant, KeyRef};
use crate::{StateMeta, Store, StoreError, Table};

/// The [`Request::number`] of a request for an exemption, which is not numbered.
const UNNUMBERED: u64 = 0;

/// The subject of a request that waits for a decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestKind {
    Key,
    Exemption,
    Change,
}

impl RequestKind {
    /// Returns the kind of the request that an audit record may have created.
    #[expect(clippy::wildcard_enum_match_arm, reason = "most actions create no request")]
    pub fn of(record: &AuditRecord) -> Option<Self> {
        let kind = match record.action {
            AuditAction::ApprovalRequest => Self::Key,
            AuditAction::ExemptionRequest => Self::Exemption,
            AuditAction::ChangePropose => Self::Change,
            _ => return None,
        };

        // A proposal of settings also writes one record for each value. These extra records, which
        // name a setting, are not requests.
        let is_request = record.outcome == AuditOutcome::Ok && !record.details.has(Detail::Setting);
        is_request.then_some(kind)
    }

    const fn right(self) -> Right {
        match self {
            Self::Key => Right::ApproveDisclosures,
            Self::Exemption => Right::ChangeCompliance,
            Self::Change => Right::DecidePendingChanges,
        }
    }
}

/// A request that waits for a decision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    pub kind: RequestKind,
    /// The number of the request among those of its kind. Exemption requests are not numbered, and
    /// have 0.
    pub number: u64,
    pub requester: Actor,
    /// The requested keys, starting with the one that the requester named.
    keys: Vec<KeyRef>,
}

impl Request {
    const fn new(kind: RequestKind, number: u64, requester: Actor) -> Self {
        Self { kind, number, requester, keys: Vec::new() }
    }
}

/// A credential with the grants by which it decides requests.
#[derive(Debug, Clone)]
pub struct Decider {
    actor: Actor,
    grants: Vec<Grant>,
}

impl Decider {
    /// Loads the grants of a caller.
    pub fn of(store: &impl Store, actor: &Actor, claims: &LoginClaims) -> Result<Self, StoreError> {
        Ok(Self { actor: actor.clone(), grants: applicable_grants(store, actor, claims)? })
    }

    /// Returns true if one of the credential's roles decides requests of this kind.
    pub fn has_role_for(&self, kind: RequestKind) -> bool {
        self.grants.iter().any(|grant| kind.right().roles().contains(&grant.role))
    }

    /// Returns true if this credential can decide the request.
    pub fn can_decide(&self, store: &impl Store, request: &Request) -> Result<bool, StoreError> {
        let is_own = credentials_from(store, &request.requester)?.contains(&self.actor);
        match request.kind {
            // Links are not checked here. Discarding a proposal needs no link, and an approval that
            // is refused for lack of a link says which link is missing.
            RequestKind::Exemption | RequestKind::Change => {
                Ok(!is_own && self.has_role_for(request.kind))
            }
            RequestKind::Key => self.can_approve_keys(store, request),
        }
    }

    /// Returns true if this credential can approve the disclosure of all requested keys.
    fn can_approve_keys(&self, store: &impl Store, request: &Request) -> Result<bool, StoreError> {
        let mode = StateMeta::load(store)?.mode;
        let is_administrator = self.has_role_for(RequestKind::Change);
        if approval_refusal(store, mode, &request.requester, &self.actor, is_administrator)?
            .is_some()
        {
            return Ok(false);
        }

        let right = request.kind.right();

        // A grant that covers a key without any group is unlimited, so it covers every key.
        if has_right(&self.grants, right, &BTreeSet::new()) {
            return Ok(true);
        }

        for key_ref in &request.keys {
            let Some(key) = key_record(store, key_ref.protector, key_ref.version)? else {
                return Ok(false);
            };
            if !has_right(&self.grants, right, &key_scope(store, &key)?) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Returns the key requests and the proposals that wait at `now`. It reads at most
/// [`limits::MAX_APPROVALS`] approvals and [`limits::MAX_PENDING_CHANGES`] changes.
pub fn numbered_requests(store: &impl Store, now: Timestamp) -> Result<Vec<Request>, StoreError> {
    let mut requests = Vec::new();
    for approval in all_approvals(store)? {
        if approval.state == ApprovalState::Pending && approval.is_open(now) {
            let keys = approval.keys().collect();
            requests.push(Request {
                keys,
                ..Request::new(RequestKind::Key, approval.id.get(), approval.requester)
            });
        }
    }

    for change in pending_changes_from(store, 0, limits::MAX_PENDING_CHANGES)? {
        if change.needs_approval() {
            requests.push(Request::new(RequestKind::Change, change.id, change.command.actor));
        }
    }

    Ok(requests)
}

/// Returns the request that an audit record has created, if the request still waits at `now`. If
/// one request has several audit records, it is returned for only one of them.
pub fn request_of_record(
    store: &impl Store,
    record: &AuditRecord,
    now: Timestamp,
) -> Result<Option<Request>, StoreError> {
    let Some(kind) = RequestKind::of(record) else { return Ok(None) };
    let number = record.details.number(match kind {
        RequestKind::Key => Detail::Approval,
        RequestKind::Change => Detail::Change,
        RequestKind::Exemption => return exemption_of_record(store, record, now),
    });

    let key = record.protector.map(|protector| KeyRef { protector, version: record.version });
    let request = numbered_requests(store, now)?.into_iter().find(|request| {
        request.kind == kind
            && Some(request.number) == number
            && request.keys.first() == key.as_ref()
    });
    Ok(request)
}

fn exemption_of_record(
    store: &impl Store,
    record: &AuditRecord,
    now: Timestamp,
) -> Result<Option<Request>, StoreError> {
    let subject = match (&record.user, record.volume) {
        (Some(user), _) => ExemptionSubject::User(user.clone()),
        (None, Some(volume)) => ExemptionSubject::Volume(volume),
        (None, None) => ExemptionSubject::Device,
    };

    let mut scopes = Vec::new();
    if record.device.is_some() {
        scopes.push(record.device);
    }
    // The exemption of a user may also apply to all devices.
    if record.user.is_some() {
        scopes.push(None);
    }

    for scope in scopes {
        let key = keys::scoped_exemption(scope, &subject);
        let stored: Option<ExemptionRecord> = read_record(store, Table::Exemptions, &key)?;
        if let Some(exemption) = stored
            && exemption.sequence == record.sequence
            && exemption.is_waiting(now)
        {
            return Ok(Some(Request::new(RequestKind::Exemption, UNNUMBERED, exemption.by)));
        }
    }

    Ok(None)
}

/// Returns one credential of each person who can decide `request`, or any request if it is `None`.
/// A login has the groups with which it was last used.
pub fn deciders(store: &impl Store, request: Option<&Request>) -> Result<Vec<Actor>, StoreError> {
    select_staff(store, |decider| match request {
        Some(request) => decider.can_decide(store, request),
        None => Ok(decider.has_role_for(RequestKind::Key)),
    })
}

/// Returns one credential of each administrator who is not denied.
pub fn administrators(store: &impl Store) -> Result<Vec<Actor>, StoreError> {
    select_staff(store, |decider| {
        Ok(decider.grants.iter().any(|grant| grant.role == Role::Administrator))
    })
}

fn select_staff(
    store: &impl Store,
    is_wanted: impl Fn(&Decider) -> Result<bool, StoreError>,
) -> Result<Vec<Actor>, StoreError> {
    let mut people = BTreeMap::new();
    for credential in credentials(store, &CredentialFilter::Staff, None, usize::MAX)? {
        let decider = Decider { actor: credential.identity, grants: credential.grants };
        if decider.actor.is_operator()
            && is_wanted(&decider)?
            && denied_by(store, &decider.actor, None)?.is_none()
        {
            people.insert(credential.person, decider.actor);
        }
    }

    Ok(people.into_values().collect())
}

/// Returns whether one of `grants` gives `right` for a key that is in `groups`.
pub(crate) fn has_right(grants: &[Grant], right: Right, groups: &BTreeSet<GroupName>) -> bool {
    grants.iter().any(|grant| right.roles().contains(&grant.role) && grant.reach.covers(groups))
}
