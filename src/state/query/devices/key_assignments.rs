//! The assignment of imported keys to users.
//!
//! A name is not a machine: after re-imaging or the reuse of a name, one record has the keys of
//! several people. An imported key is therefore assigned by its id, and never through its record.

use std::collections::BTreeSet;

use holdfast_core::domain::{
    DeviceId, DeviceScope, KeyVersion, MatchKind, ProtectorId, SearchTerm, Text, Timestamp, User,
    limits,
};

use super::key_users::{ImportedRecord, imported_key_of};
use super::names::{NamePurpose, resolve_among, resolve_device, with_reused_name};
use crate::query::escrow::ownership::users_of_imported_key;
use crate::query::read_cache::ReadCache;
use crate::query::{
    DeviceCache, Source, claims_from, computers_named_from, enrolment_from, is_version_3,
    merge_family, setting_from, user_domains_from, users_and_removals,
};
use crate::records::{Device, DeviceClaims, KeyRecord, RemovedUsers};
use crate::{Account, KeyAssignment, Store, StoreError};

/// The reason why a row of an assignment is held back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AssignmentProblem {
    #[error("no device has this name or id")]
    UnknownDevice,
    #[error("the name does not identify one record: give the device id")]
    AmbiguousDevice,
    #[error("only a Mac has this name, which any Mac can take: give its serial number")]
    NameOfMac,
    #[error("the device is enrolled: assign its user with `holdfast device user add`")]
    Enrolled,
    #[error("the user name is ambiguous: write it as name@domain, or set `user.domains`")]
    AmbiguousUser,
    #[error("a key id is not that of an imported key on this record")]
    UnknownKey,
    #[error("the key came in an envelope that names no Mac, so it gets no self-service")]
    NotAssignable,
    #[error("the user was removed: only `holdfast device user add --key-id` undoes that")]
    RemovedUser,
    #[error("the device has too many assignments")]
    TooManyAssignments,
    #[error("the device has no imported key")]
    NoKey,
    #[error("the device has too many imported keys to compare them")]
    TooManyKeys,
    #[error(
        "the device is lost: if its replacement has got the name, run `holdfast device reuse-name`"
    )]
    Lost,
    #[error("the device is retired")]
    Retired,
    #[error("the device has only keys of removable drives")]
    OnlyRemovable,
    #[error("the record has keys of several volumes, which may belong to different people")]
    SeveralVolumes,
    #[error(
        "the user had earlier keys here, and the computer may have been re-imaged or handed over"
    )]
    FormerUser,
    #[error("an earlier account with this name had keys here: this may be another person")]
    EarlierAccount,
    #[error("another computer had this name before a renaming: the row or a key may be its own")]
    ReusedName,
    #[error("a key is newer than the inventory")]
    NewerKey,
    #[error("another computer has one of the keys too")]
    SharedKey,
    #[error("the inventory lists several users for this computer")]
    SeveralUsers,
    #[error("the inventory does not list this user here: sync or upload a corrected one first")]
    NotListed,
}

impl AssignmentProblem {
    /// Returns true if a person can overrule the problem by choosing the keys.
    pub const fn is_doubt(self) -> bool {
        matches!(
            self,
            Self::Retired
                | Self::OnlyRemovable
                | Self::SeveralVolumes
                | Self::FormerUser
                | Self::EarlierAccount
                | Self::ReusedName
                | Self::NewerKey
                | Self::SharedKey
                | Self::SeveralUsers
        )
    }
}

/// The way in which a row names its device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Computer {
    Id(DeviceId),
    Name(SearchTerm),
}

/// A row of an administrator's list of computers and users.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ComputerUser {
    pub computer: Computer,
    pub account: Account,
    /// The keys that the administrator has chosen; empty to have them proposed.
    pub keys: BTreeSet<ProtectorId>,
}

/// The keys that a row would assign.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PlannedAssignment {
    /// The device that the row selects, if any.
    pub device: Option<DeviceId>,
    /// The keys to assign, the newest first; empty if there is a problem.
    pub keys: Vec<ProtectorId>,
    /// The newest of the keys that a proposal leaves out, or to choose from if there is a doubt.
    pub other_keys: Vec<ProtectorId>,
    /// The other users who have keys of the device.
    pub former_users: Vec<User>,
    /// Whether the user has all these keys already.
    pub is_assigned: bool,
    pub problem: Option<AssignmentProblem>,
}

/// Returns the record of the machine that a row means.
pub(super) fn select_computer(
    store: &impl Store,
    computer: &Computer,
) -> Result<Result<DeviceId, AssignmentProblem>, StoreError> {
    let name = match computer {
        Computer::Id(id) if store.device(*id)?.is_some() => return Ok(Ok(*id)),
        Computer::Id(_) => return Ok(Err(AssignmentProblem::UnknownDevice)),
        Computer::Name(name) => name,
    };

    let is_identified =
        |record: &Device| !record.is_mac() || name.matches_serial_number(&record.serial_number);
    let (purpose, scope) = (NamePurpose::Read, &DeviceScope::ALL);
    let resolution = resolve_among(store, name, purpose, scope, is_identified)?;
    let reused = with_reused_name(store, &resolution.matches)?;
    let has_name = |record: &Device| record.matched_by(name) != MatchKind::FormerHostName;

    // The row is about the machine that has the name now.
    let mut records = resolution.matches;
    if records.is_empty() {
        let is_unknown = resolve_device(store, name, purpose, scope)?.matches.is_empty();
        let problem = if is_unknown {
            AssignmentProblem::UnknownDevice
        } else {
            AssignmentProblem::NameOfMac
        };
        return Ok(Err(problem));
    }
    records.retain(|record| !reused.contains(&record.id));
    if records.iter().any(has_name) {
        records.retain(|record| has_name(record) || record.renamed_with.is_none());
    }

    let is_meant = match records.as_slice() {
        [record] if resolution.selected != Some(record.id) || record.is_replaced_by_merge() => {
            false
        }
        // An inventory can lag behind a renaming, but a successor may have no record yet.
        [record] if !has_name(record) => {
            record.renamed_with.is_some() && !is_name_in_directory(store, name)?
        }
        [_] => true,
        _ => false,
    };
    Ok(resolution.selected.filter(|_| is_meant).ok_or(AssignmentProblem::AmbiguousDevice))
}

fn is_name_in_directory(store: &impl Store, name: &SearchTerm) -> Result<bool, StoreError> {
    let Ok(name) = Text::name("computer", name.as_str()) else { return Ok(false) };
    Ok(!computers_named_from(store, &name)?.is_empty())
}

/// Checks the keys that a row names. For a row without keys, proposes the current keys of its
/// device, and reports a problem if it is doubtful that they belong to the user.
pub fn plan_key_assignment(
    store: &impl Store,
    row: &ComputerUser,
    exported_at: Option<Timestamp>,
) -> Result<PlannedAssignment, StoreError> {
    let held_back = |problem| PlannedAssignment { problem: Some(problem), ..Default::default() };
    let device = match select_computer(store, &row.computer)? {
        Ok(device) => device,
        Err(problem) => return Ok(held_back(problem)),
    };
    let reads = ReadCache::new(store);
    let source = &DeviceCache::new(&reads);
    if !row.keys.is_empty() {
        return check_keys(source, device, &row.account, row.keys.iter().copied().collect());
    }

    let Some(record) = ImportedRecord::read(source, device)? else {
        return Ok(held_back(AssignmentProblem::UnknownDevice));
    };
    let current = record.current_keys();
    let keys = current.iter().map(|key| key.at.protector).collect();
    let mut plan = check_keys(source, device, &row.account, keys)?;
    if !plan.is_assigned && plan.problem.is_none() {
        plan.problem = record.doubt(source, &row.account, &current, exported_at)?;
    }
    if plan.problem.is_some() {
        plan.keys.clear();
    }

    if record.device.lost.is_none() && plan.problem.is_none_or(AssignmentProblem::is_doubt) {
        let stored = record.keys.iter().map(|key| key.at.protector);
        let others = stored.filter(|id| !plan.keys.contains(id));
        plan.other_keys = others.take(limits::MAX_ASSIGNMENT_ROW_KEYS).collect();

        // A removal covers the name too, and so a new account with that name.
        let assignees = record.claims.users.entries.iter().filter(|entry| {
            !entry.assigned_keys.is_empty()
                && !entry.is_account(&row.account, &record.domains)
                && !record.domains.may_be_same_person(&entry.user, &row.account.user)
        });
        plan.former_users = assignees.map(|entry| entry.user.clone()).collect();
    }
    Ok(plan)
}

/// Returns the plan to assign these keys of a device to an account.
fn check_keys(
    source: &impl Source,
    device: DeviceId,
    account: &Account,
    keys: Vec<ProtectorId>,
) -> Result<PlannedAssignment, StoreError> {
    let mut is_assigned = !keys.is_empty();
    for id in &keys {
        is_assigned = is_assigned
            && imported_key_of(source, device, *id)?
                .map_or(Ok(false), |key| is_assigned_to(source, &key, account))?;
    }

    let Account { user, sid } = account.clone();
    let assignment = KeyAssignment { device, user, sid, keys: keys.iter().copied().collect() };
    let problem = if is_assigned {
        None
    } else if is_lost(source, device)? {
        Some(AssignmentProblem::Lost)
    } else {
        assignable_keys(source, &assignment)?.err()
    };

    let keys = if problem.is_none() { keys } else { Vec::new() };
    Ok(PlannedAssignment { device: Some(device), keys, is_assigned, problem, ..Default::default() })
}

/// Returns the ids of the keys that a row newly assigns; none if the row must be skipped.
pub(crate) fn keys_to_assign(
    source: &impl Source,
    row: &KeyAssignment,
) -> Result<Vec<ProtectorId>, StoreError> {
    let reads = ReadCache::new(source);
    let source = &DeviceCache::new(&reads);
    let account = row.account();
    if is_lost(source, row.device)? && !is_version_3(source)? {
        return Ok(Vec::new());
    }

    let mut ids = Vec::new();
    for key in assignable_keys(source, row)?.unwrap_or_default() {
        if !is_assigned_to(source, &key, &account)? {
            ids.push(key.at.protector);
        }
    }
    Ok(ids)
}

/// Returns true if a record is lost. A row with its name may then be about its replacement.
fn is_lost(source: &impl Source, device: DeviceId) -> Result<bool, StoreError> {
    Ok(source.device(device)?.is_some_and(|record| record.lost.is_some()))
}

/// Returns the keys of a row, or the reason why the row must be skipped.
///
/// A row never overrides a removal, whether that came before or after the row was proposed. Neither
/// an old file nor a late approval can therefore give a key back to a removed user.
fn assignable_keys(
    source: &impl Source,
    row: &KeyAssignment,
) -> Result<Result<Vec<KeyRecord>, AssignmentProblem>, StoreError> {
    if source.device(row.device)?.is_none() {
        return Ok(Err(AssignmentProblem::UnknownDevice));
    }
    if is_enrolled(source, row.device)? {
        return Ok(Err(AssignmentProblem::Enrolled));
    }
    if row.user.domain().is_empty() && user_domains_from(source)?.is_bare_name_ambiguous() {
        return Ok(Err(AssignmentProblem::AmbiguousUser));
    }

    let domains = setting_from(source, "user.domains")?;
    let account = row.account();
    let mut users = users_and_removals(source, row.device)?.0.users;
    if users.is_unlisted(&account, &domains) {
        return Ok(Err(AssignmentProblem::NotListed));
    }

    let mut keys = Vec::new();
    for id in &row.keys {
        let Some(key) = imported_key_of(source, row.device, *id)? else {
            return Ok(Err(AssignmentProblem::UnknownKey));
        };

        if !key.is_assignable() {
            return Ok(Err(AssignmentProblem::NotAssignable));
        }

        let (_, removals) = users_of_imported_key(source, &key)?;
        if removals.index_of_account(&row.user, &row.sid, &domains).is_some() {
            return Ok(Err(AssignmentProblem::RemovedUser));
        }

        // Assign the key in a local copy, only to count the resulting assignments below.
        users.assign_key(&account, *id, 0);
        keys.push(key);
    }

    let is_full = users.assignments() > limits::MAX_DEVICE_USERS;
    Ok(if is_full { Err(AssignmentProblem::TooManyAssignments) } else { Ok(keys) })
}

/// Returns the users to whom a key is assigned, without those who were removed from any of the
/// key's holders.
pub(crate) fn assigned_users(
    source: &impl Source,
    key: &KeyRecord,
) -> Result<Vec<Account>, StoreError> {
    let (claims, _) = users_of_assigned_key(source, key)?;
    Ok(claims.users.accounts_with_key(key.at.protector))
}

/// Returns the users of a key's record, and the removals from all holders of the key. Both are empty
/// if the key is not assigned.
pub(crate) fn users_of_assigned_key(
    source: &impl Source,
    key: &KeyRecord,
) -> Result<(DeviceClaims, RemovedUsers), StoreError> {
    // An assignment applies only to the imported version, because any device can escrow another key
    // under the same id.
    if key.at.version != KeyVersion::IMPORTED {
        return Ok(Default::default());
    }

    // Most keys are not assigned, and need no search for their holders.
    if claims_from(source, key.device)?.users.with_key(key.at.protector).next().is_none() {
        return Ok(Default::default());
    }

    users_of_imported_key(source, key)
}

/// Returns true if a key is assigned to an account, under that name and SID.
pub(crate) fn is_assigned_to(
    source: &impl Source,
    key: &KeyRecord,
    account: &Account,
) -> Result<bool, StoreError> {
    Ok(assigned_users(source, key)?.iter().any(|assigned| {
        assigned.user.is_same(&account.user)
            && (account.sid.is_empty() || assigned.sid == account.sid)
    }))
}

/// Returns true if an agent uses the record, or a record that is merged with it.
pub(super) fn is_enrolled(source: &impl Source, device: DeviceId) -> Result<bool, StoreError> {
    for record in merge_family(source, device)? {
        let has_contact = record.has_agent();
        if has_contact || enrolment_from(source, record.id)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}
