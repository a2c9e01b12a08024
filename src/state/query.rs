//! Read-only queries of the state, for services and reports. A query sees the last commit of the
//! given store. It performs no authorisation: that is the caller's responsibility.
//!
//! A public query takes a [`Store`]. The state machine needs many of the same queries on its open
//! transaction, so they also have a crate-private form that takes any `Source`. Where both exist,
//! the name of the private form ends with `_from`.

mod access;
mod audit;
mod cluster;
mod compliance;
mod controls;
mod device_cache;
mod devices;
mod enrolment;
mod escrow;
mod holders;
mod keyring;
mod network_unlock;
mod read_cache;
mod recovery;
mod retention;
mod version3;

use std::sync::Arc;

use bytes::Bytes;
use holdfast_core::domain::{DeviceId, DeviceScope, KeyVersion, ProtectorId, Sealed, VolumeId};

use super::codec::{self, CodecError, TableValue};
use super::records::{Device, KeyRecord, KeyRef, StoredKey, Volume, keys};
use super::{KeySummary, Record, StateMeta, StateVersion, Store, StoreError, Table};

pub(super) use access::administrators::administrator_certificates;
pub use access::administrators::{OrphanedTokens, has_two_administrators, orphaned_tokens};
pub use access::credentials::{CredentialFilter, CredentialStatus, credentials, has_login};
pub(super) use access::denials::{agent_ca_withdrawn, certificate_denied_by, denied_by};
pub use access::denials::{certificate_denial, denial_of, denials};
pub use access::grants::{
    granted, granted_groups, grants, group_grants, login_name, present_grants, roles_of,
};
pub(super) use access::grants::{
    granted_from, grants_from, is_still_administrator, last_known_grants,
};
pub(super) use access::people::{
    credentials_from, has_two_people, known_login_from, person_from, provider_digest_from,
    two_people_refusal,
};
pub use access::people::{credentials_of, known_login};
pub use access::person_names::{FoundPeople, PersonLookup, look_up_person, search_people};
pub use access::removals::{recent_administrators, removed_grantee, removed_people};
pub use access::service_tokens::{service_token, service_tokens};
pub(super) use access::service_tokens::{service_token_from, service_tokens_from};
pub use access::session::{admits_login_attempt, login_link, session};
pub(super) use access::session::{login_attempts_from, session_from};
pub use access::unmatched::{RemovalTarget, Unmatched};
pub(super) use audit::forwarded_from;
pub use audit::{audit_records, audit_span, forwarded};
pub(super) use cluster::backups::backups_from;
pub use cluster::backups::{
    archive_files, backups, changes_since_restore, has_keys_to_back_up, last_rehearsal,
};
pub(super) use cluster::fence::former_servers_from;
pub use cluster::fence::{NewerKey, former_servers, keys_after_backup};
pub use cluster::settings::{
    feeds, has_removed_setting, is_group_changed_since, setting_days, setting_history, settings,
    settings_revision, settings_version,
};
pub(crate) use cluster::settings::{
    setting_days_from, setting_from, setting_history_from, settings_from,
};
pub use cluster::setup::{SetupProgress, SetupStep, count_keys, setup_progress};
pub use compliance::device_exemptions::{DeviceExemptions, device_exemptions, exemptions_in_force};
pub use compliance::evidence::{DeviceEvidence, MarkedRecord, StoredKeyFacts, device_evidence};
pub use compliance::export::{ExportedKey, ExportedRecord, decode_for_export};
pub use compliance::key_evidence::{ReportedDrives, reported_drives};
pub use compliance::{
    DeviceEvaluation, compliance_policies, compliance_policy, device_rules, exemption_of,
    exemptions, parsed_policy, totals, verdict,
};
pub(super) use compliance::{exemption_from, exemptions_from, policy_version_from};
pub use controls::change_description::{ChangeDescription, describe_change};
pub(super) use controls::decisions::has_right;
pub use controls::decisions::{
    Decider, Request, RequestKind, administrators, deciders, numbered_requests, request_of_record,
};
pub(super) use controls::mode::{approval_refusal, kinds_of, may_restrict, restriction_kinds};
use controls::restrictions::withhold_details;
pub use controls::restrictions::{
    RestrictionSource, RestrictionSources, Restrictions, lost_mark, restriction_sources,
};
pub(super) use controls::restrictions::{
    device_restrictions, is_device_held, is_unplaced, latest_lost_mark, needs_approval,
    restrictions,
};
pub(super) use controls::{
    all_approvals, approval_from, mass_recovery_from, pending_changes_from, policy_from,
};
pub use controls::{approval, approvals, disclosure_policy, mass_recovery, pending_changes};
use device_cache::{DeviceCache, Memos, memoized};
pub(super) use devices::dependants::heirs;
pub use devices::groups::{ScannedDevices, created_groups, devices_in, groups_of};
pub(super) use devices::groups::{created_groups_from, device_groups_from, groups_from};
pub use devices::inventory::{
    InventoryDevice, InventoryEffect, OfferedKey, WaitingComputer, WaitingUser, inventory_devices,
    inventory_effect, is_outdated_inventory, match_computer, waiting_computers, waiting_count,
};
pub(super) use devices::inventory::{apply_listing, has_waiting_user};
pub use devices::key_assignments::{
    AssignmentProblem, Computer, ComputerUser, PlannedAssignment, plan_key_assignment,
};
pub(super) use devices::key_assignments::{
    assigned_users, is_assigned_to, keys_to_assign, users_of_assigned_key,
};
pub(super) use devices::key_users::{ImportedRecord, imported_key_of};
use devices::links::{HeldKeys, ImportedRecords};
pub use devices::links::{Link, merge_targets};
pub(super) use devices::links::{
    is_cloned, malformed_key, merge_family, merge_targets_from, volume_holders, with_merged,
};
pub use devices::losses::lost_devices_with_calls;
pub(super) use devices::merged::keys_of_records;
pub use devices::merged::{NamedDevices, devices_named, key_history};
pub use devices::named_groups::groups_of_rules;
pub(super) use devices::named_groups::groups_without_self_service;
pub use devices::names::{NamePurpose, ResolvedName, SimilarRecord, resolve_device};
pub use devices::unresolved_users::{UnresolvedUser, unresolved_users};
pub use devices::users::{
    OtherHolder, PrimaryUserChange, UserSummary, UsersToNotify, all_users, device_users,
    primary_user_change, trusted_user_domains, user_domains, users_to_notify,
};
pub(super) use devices::users::{
    TABLES_WITH_USERS, has_user_outside_audit_log, names_user, observed_domains_from,
    trusted_user_domains_from, user_domains_from,
};
pub use devices::volumes::{ReportedKey, reported_keys};
pub(super) use devices::volumes::{all_keys_of, condition_of, volume_from, volumes_of_device};
pub use enrolment::placement::{
    adopted_certificate, devices_with_unknown_certificates, is_device_unplaced,
    unknown_certificates,
};
pub(super) use enrolment::placement::{
    adopted_certificate_from, has_known_certificate, unknown_certificates_from,
};
pub(super) use enrolment::renewal::expired_renewal_refusal_from;
pub use enrolment::renewal::{ExpiredCertificate, expired_renewal_refusal};
pub(super) use enrolment::{
    agent_ca_count, agent_cas_from, enrolment_from, needs_ca_migration_from, token_from,
    tokens_from,
};
pub use enrolment::{agent_cas, all_tokens, enrolment, needs_ca_migration, token, tokens};
pub use escrow::computers::{
    DirectoryEntry, EscrowedKeys, NewestKey, computer, computers, computers_named, decode_computer,
    device_of_changed_key, directory_entry, escrowed_keys, followed_domains, newest_key_of,
    records_named,
};
pub(super) use escrow::computers::{computer_from, computers_named_from, records_named_from};
use escrow::foreign_keys::foreign_keys_in_scope;
pub(super) use escrow::foreign_keys::{foreign_copies, owning_key, requested_key};
pub(super) use escrow::import_differences::differences_from;
pub use escrow::import_differences::{
    ImportDifference, ImportField, import_differences, is_device_restricted,
};
pub use escrow::imports::{
    ListingEffect, MissingImports, is_from_envelope, keys_of_computer, listing_effect,
    missing_imports, reports_import, syncs,
};
pub(super) use escrow::imports::{
    imported_key_id, imported_keys_in_scope, imports_from, is_held_by, syncs_from,
};
pub use escrow::ownership::covers_key;
pub(super) use escrow::ownership::{
    claimants, claims_from, is_in_scope, key_scope, removal_sources, removed_users_from,
    summary_of, users_and_removals, users_for_report,
};
pub use holders::claim_limit::devices_beyond_claim_limit;
pub(super) use holders::claim_limit::{ClaimsToOthers, StatedIds, has_claim};
pub use holders::direct::Connection;
use holders::direct::DirectHolders;
pub use holders::held_keys::KeyRelation;
pub(super) use holders::held_keys::{claimed_keys, held_key_ids, held_keys};
use holders::identifiers::{
    built_in_volumes, copies_of, foreign_keys_of, has_lost_all_reports, may_have_key,
    possible_volumes,
};
pub(super) use holders::identifiers::{claimed_ids, keys_with_id};
pub(super) use holders::name_reuse::{plan_name_reuse, record_after_renaming, route_import};
pub(super) use holders::names::name_history;
use holders::origins::Origin;
use holders::search::Search;
pub(super) use holders::{direct_holders, has_many_predecessors, key_holders, restricting_imports};
use holders::{
    nearest_holders, nearest_to_device, related_to_device, related_to_key, related_to_users_of,
};
pub(super) use keyring::keyring_from;
pub use keyring::sealed::{is_needed, sealed_key, sealed_keys};
pub use keyring::{keyring, seal};
pub use network_unlock::overview::{ListedBinding, UnlockOverview, unlock_overview};
pub use network_unlock::stranded::{StrandedVolume, StrandingCause, UnlockEnvironment};
pub use network_unlock::{
    BindingOrder, DeviceUnlock, UnlockDecision, UnlockOrders, bindings, device_unlock,
    unlock_addresses, unlock_decision, unlock_orders,
};
pub(super) use network_unlock::{
    bindings_from, decide_unlock, device_unlock_refusal, is_unlock_group, unlock_addresses_from,
    unlock_scope_from,
};
pub(super) use recovery::boot::BootLayout;
pub use recovery::key_ids::{MAX_SIMILAR_IDS, searched_key_digits, similar_ids};
pub(super) use recovery::key_ids::{add_alternate_keys, searched_key_digits_from};
pub(super) use recovery::search::{MatchedDevice, matching_devices};
pub(super) use recovery::self_service::SelfServiceUser;
pub use recovery::self_service::self_service_keys;
pub(super) use retention::archive::droppable_prefix_from;
pub use retention::archive::{ArchiveBlocker, DroppablePrefix, droppable_prefix};
use retention::deletion::missing_record_error;
pub use retention::deletion::{cancellation_cause, deleted_keys, deletion, deletions};
pub(super) use retention::deletion::{
    cancellation_cause_from, deleted_key_from, deletion_blocker, deletion_from, deletions_from,
};
pub use retention::erasure::{
    ErasureCount, ErasurePreview, Mention, check_person_is_known, due_erasure, erasures,
    find_unrelated_record, preview_erasure, with_known_logins,
};
pub(super) use retention::erasure::{
    ErasureRules, KeptBecause, credential_with_role, due_erasure_from, erasure_name_rule,
    erasures_from, stored_audit_records_after,
};

/// Maximum number of records that one scan reads from the store.
pub const SCAN_RECORDS: usize = 1000;

/// The results of a search that has a limit.
pub(super) struct SearchResults<T> {
    pub(super) items: Vec<T>,
    /// Whether there may be more results than `items`.
    pub(super) truncated: bool,
}

impl<T> Default for SearchResults<T> {
    fn default() -> Self {
        Self { items: Vec::new(), truncated: false }
    }
}

/// A source of records: a store, or a batch's transaction on top of a store.
pub(super) trait Source {
    /// Returns the active state version, which determines the rules and the form of the records.
    fn version(&self) -> Result<StateVersion, StoreError>;
    fn value(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError>;
    fn range(
        &self,
        table: Table,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
    ) -> Result<Vec<Record>, StoreError>;

    /// Returns a decoded device record, which a source may cache.
    fn device(&self, id: DeviceId) -> Result<Option<Arc<Device>>, StoreError>
    where
        Self: Sized,
    {
        Ok(device_from(self, id)?.map(Arc::new))
    }

    /// Returns the place for results that later parts of the same query can use again.
    fn memos(&self) -> Option<&Memos> {
        None
    }
}

/// Returns true while the rules of state version 3 apply.
pub(super) fn is_version_3(source: &impl Source) -> Result<bool, StoreError> {
    Ok(source.version()? < StateVersion::FOURTH)
}

impl<S: Store> Source for S {
    fn version(&self) -> Result<StateVersion, StoreError> {
        Ok(StateMeta::load(self)?.version())
    }

    fn value(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.get(table, key)
    }

    fn range(
        &self,
        table: Table,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
    ) -> Result<Vec<Record>, StoreError> {
        self.scan(table, prefix, from, limit)
    }
}

/// Returns a function that converts a decoding error into a corruption error for `table`.
pub(super) fn corruption_error(table: Table) -> impl Fn(CodecError) -> StoreError {
    move |error| {
        let problem = match std::error::Error::source(&error) {
            Some(source) => format!("{error}: {source}"),
            None => error.to_string(),
        };
        StoreError::Corrupt { table, problem }
    }
}

/// Reads and decodes one record of `table`.
pub(super) fn read_record<T: TableValue>(
    source: &impl Source,
    table: Table,
    key: &[u8],
) -> Result<Option<T>, StoreError> {
    let Some(value) = source.value(table, key)? else { return Ok(None) };
    codec::decode(key, &value).map(Some).map_err(corruption_error(table))
}

/// Decodes records of `table`.
pub(super) fn decode_records<T: TableValue>(
    table: Table,
    records: &[Record],
) -> Result<Vec<T>, StoreError> {
    records
        .iter()
        .map(|(key, value)| codec::decode(key, value))
        .collect::<Result<_, _>>()
        .map_err(corruption_error(table))
}

/// Returns the active state version.
pub fn state_version(store: &impl Store) -> Result<StateVersion, StoreError> {
    store.version()
}

/// Returns a device by id.
pub fn device(store: &impl Store, id: DeviceId) -> Result<Option<Device>, StoreError> {
    device_from(store, id)
}

/// Returns the stored size of a device's record with its claims and bindings, in bytes.
pub fn device_size(store: &impl Store, id: DeviceId) -> Result<usize, StoreError> {
    let mut size = 0;
    for table in [Table::Devices, Table::DeviceClaims, Table::Bindings] {
        size += store.get(table, id.as_bytes())?.map_or(0, |value| value.len());
    }
    Ok(size)
}

/// Decodes a device from the key and value of its stored record.
pub fn decode_device(key: &[u8], value: &Bytes) -> Result<Device, StoreError> {
    codec::decode(key, value).map_err(corruption_error(Table::Devices))
}

pub(super) fn device_from(
    source: &impl Source,
    id: DeviceId,
) -> Result<Option<Device>, StoreError> {
    read_record(source, Table::Devices, id.as_bytes())
}

/// Returns at most `limit` devices in id order, starting at `from` or at the first device.
pub fn devices(
    store: &impl Store,
    from: Option<DeviceId>,
    limit: usize,
) -> Result<Vec<Device>, StoreError> {
    let start = from.as_ref().map_or(&[][..], |id| id.as_bytes());
    let records = store.scan(Table::Devices, &[], start, limit)?;
    decode_records(Table::Devices, &records)
}

/// Returns a key version with its ciphertext. [`KeyVersion::NONE`] selects the key that a
/// disclosure without a version returns.
pub fn key(
    store: &impl Store,
    protector: ProtectorId,
    version: KeyVersion,
) -> Result<Option<StoredKey>, StoreError> {
    let Some(key) = requested_key(store, KeyRef { protector, version }, &DeviceScope::ALL)? else {
        return Ok(None);
    };

    let device = device_of_key(store, &key)?;
    Ok(Some(StoredKey {
        summary: summary_of(store, &key, &device)?,
        receipt: key.receipt(),
        request_id: key.request_id,
        previous: key.previous,
        sealed: key.sealed,
    }))
}

/// Returns one version of a key. As in a request, [`KeyVersion::NONE`] selects the newest version.
pub(super) fn key_record(
    source: &impl Source,
    protector: ProtectorId,
    version: KeyVersion,
) -> Result<Option<KeyRecord>, StoreError> {
    if version == KeyVersion::NONE {
        return newest_key_record(source, protector);
    }
    read_record(source, Table::Keys, &keys::key(KeyRef { protector, version }))
}

/// Returns the newest version of a key, which is never a foreign key.
pub(super) fn newest_key_record(
    source: &impl Source,
    protector: ProtectorId,
) -> Result<Option<KeyRecord>, StoreError> {
    // Versions are stored in descending order, so the foreign keys, which have the highest numbers,
    // come first. The scan starts just below their range.
    let version = KeyVersion::new(KeyVersion::FOREIGN.start - 1);
    let start = keys::key(KeyRef { protector, version });
    let newest = source.range(Table::Keys, protector.as_bytes(), &start, 1)?;
    Ok(decode_records(Table::Keys, &newest)?.pop())
}

/// Returns the device of a key. A key without a device is corruption.
pub(super) fn device_of_key(source: &impl Source, key: &KeyRecord) -> Result<Device, StoreError> {
    if let Some(device) = device_from(source, key.device)? {
        return Ok(device);
    }

    // The device is missing. This is not corruption if, since the key was read, a correction has
    // moved the key to another device and deleted the emptied device record.
    let current = key_record(source, key.at.protector, key.at.version)?;
    if current.is_some_and(|current| current.device != key.device) {
        return Err(StoreError::Deleted);
    }

    let problem = format!("device {} of key {} is missing", key.device, key.at.protector.prefix());
    Err(missing_record_error(source, key.at.protector, Table::Devices, problem))
}

/// Returns the summaries of keys, each of which needs a search for its holders.
pub(super) fn summaries_of(
    source: &impl Source,
    keys: &[KeyRecord],
) -> Result<Vec<KeySummary>, StoreError> {
    let source = &DeviceCache::new(source);
    let summary = |key: &KeyRecord| match source.device(key.device)? {
        Some(device) => summary_of(source, key, &device),
        None => summary_of(source, key, &device_of_key(source, key)?),
    };
    keys.iter().map(summary).collect()
}

/// Returns the encrypted key package of a key version, if there is one.
pub fn package(
    store: &impl Store,
    protector: ProtectorId,
    version: KeyVersion,
) -> Result<Option<Sealed>, StoreError> {
    read_record(store, Table::Packages, &keys::key(KeyRef { protector, version }))
}

/// Returns the part of [`key_history`] that belongs to one device record.
fn own_key_history(
    store: &impl Store,
    device: DeviceId,
    volume: Option<VolumeId>,
    after_key: Option<KeyRef>,
    limit: usize,
    scope: &DeviceScope,
) -> Result<Vec<KeySummary>, StoreError> {
    let store = &DeviceCache::new(store);
    let Some(device) = device_from(store, device)? else {
        return Ok(Vec::new());
    };

    let last = match after_key {
        None => None,
        // The client supplies this key, so it may not exist or may belong to another device.
        Some(key_ref) => match key_record(store, key_ref.protector, key_ref.version)? {
            Some(key) if key.device == device.id => Some(key),
            Some(_) | None => return Ok(Vec::new()),
        },
    };

    // The history has three sections: escrowed keys, foreign keys and imported keys. Resume in the
    // section that contains `last`, and skip the sections before it.
    let last_imported = last
        .as_ref()
        .filter(|last| last.at.version == KeyVersion::IMPORTED)
        .map(|last| last.at.protector);
    let mut history = Vec::new();
    if last_imported.is_none() {
        let last_foreign = last.as_ref().filter(|last| last.at.version.is_foreign());
        if last_foreign.is_none() {
            history = escrowed_history(store, &device, volume, last.as_ref(), limit, scope)?;
        }
        let next = last_foreign.map_or(device.foreign_key, |last| last.previous);
        let remaining = limit.saturating_sub(history.len());
        history.extend(foreign_keys_in_scope(store, volume, next, remaining, scope)?);
    }

    let remaining = limit.saturating_sub(history.len());
    let imports = imported_keys_in_scope(
        store,
        &device,
        |id| volume.is_none_or(|volume| volume == id),
        last_imported,
        remaining,
        scope,
    )?;
    history.extend(imports);
    history.iter().map(|key| summary_of(store, key, &device)).collect()
}

/// Returns at most `limit` escrowed keys in scope, of one volume of a device or of all: volume by
/// volume and newest first, starting after the key `last`.
fn escrowed_history(
    source: &impl Source,
    device: &Device,
    only: Option<VolumeId>,
    last: Option<&KeyRecord>,
    limit: usize,
    scope: &DeviceScope,
) -> Result<Vec<KeyRecord>, StoreError> {
    let mut history = Vec::new();
    let mut from = last.map(|last| last.volume).or(only);
    loop {
        // Read one volume more than a page holds. The extra volume is the start of the next page.
        let mut page = volumes_of_device(source, device, from, SCAN_RECORDS + 1)?;
        let next_page = page.get(SCAN_RECORDS).map(|next| next.id);
        page.truncate(SCAN_RECORDS);

        for volume in &page {
            if only.is_some_and(|id| id != volume.id) {
                continue;
            }

            // The volume that holds `last` resumes after that key. Others begin with their newest.
            let mut next = match last {
                Some(last) if last.volume == volume.id => last.previous,
                Some(_) | None => volume.key,
            };
            while let Some(key_ref) = next
                && history.len() < limit
            {
                let key = referenced_key(source, key_ref)?;
                next = key.previous;
                if is_in_scope(source, &key, scope)? {
                    history.push(key);
                }
            }
        }

        // The history of a single volume needs only the first page.
        if only.is_some() || next_page.is_none() || history.len() >= limit {
            return Ok(history);
        }
        from = next_page;
    }
}

/// Returns true if an agent would report the id of this key if the key were on a volume.
pub fn is_key_reportable(store: &impl Store, key_ref: KeyRef) -> Result<bool, StoreError> {
    Ok(referenced_key(store, key_ref)?.is_reportable())
}

/// Returns the first [`SCAN_RECORDS`] imported keys of a device, and as many of its foreign keys.
pub fn imported_keys(store: &impl Store, device: &Device) -> Result<Vec<KeySummary>, StoreError> {
    let store = &DeviceCache::new(store);
    let scope = &DeviceScope::ALL;
    let mut keys = imported_keys_in_scope(store, device, |_| true, None, SCAN_RECORDS, scope)?;
    keys.extend(foreign_keys_in_scope(store, None, device.foreign_key, SCAN_RECORDS, scope)?);
    keys.iter().map(|key| summary_of(store, key, device)).collect()
}

/// Returns a key that a volume or another key refers to. A missing key is corruption.
pub(super) fn referenced_key(
    source: &impl Source,
    key_ref: KeyRef,
) -> Result<KeyRecord, StoreError> {
    let key = if key_ref.version == KeyVersion::NONE {
        None
    } else {
        key_record(source, key_ref.protector, key_ref.version)?
    };
    key.ok_or_else(|| {
        let problem =
            format!("version {} of key {} is missing", key_ref.version, key_ref.protector.prefix());
        missing_record_error(source, key_ref.protector, Table::Keys, problem)
    })
}

/// Returns at most `limit` key versions in scope whose ids start with `prefix`, ordered by id and
/// then newest first with foreign keys last, and whether there are more. At most [`SCAN_RECORDS`]
/// records are scanned, so further matches may exist.
pub(super) fn keys_by_prefix(
    source: &impl Source,
    prefix: &[u8],
    limit: usize,
    scope: &DeviceScope,
) -> Result<SearchResults<KeyRecord>, StoreError> {
    let max_scanned = SCAN_RECORDS.max(limit);

    // Read one record more than is scanned, to detect whether further records exist.
    let mut records = source.range(Table::Keys, prefix, &[], max_scanned.saturating_add(1))?;
    let mut truncated = records.len() > max_scanned;
    records.truncate(max_scanned);

    // Move the foreign keys to the end. The sort is stable, so the order is otherwise kept.
    records.sort_by_key(|(key, _)| {
        keys::key_ref(key).is_some_and(|key_ref| key_ref.version.is_foreign())
    });

    let mut found = Vec::with_capacity(records.len().min(limit));
    for (key, value) in &records {
        let key: KeyRecord = codec::decode(key, value).map_err(corruption_error(Table::Keys))?;
        if !is_in_scope(source, &key, scope)? {
            continue;
        }

        if found.len() >= limit {
            truncated = true;
            break;
        }

        found.push(key);
    }

    Ok(SearchResults { items: found, truncated })
}

/// Returns at most `limit` key versions of the selected volumes of a device, ordered by id and then
/// newest first, and whether there are more. The oldest keys are omitted first: the newest key of
/// every volume is taken, present volumes first, then the previous key of every volume, and so on.
pub(super) fn keys_of_volumes(
    source: &impl Source,
    device: &Device,
    only: Option<VolumeId>,
    limit: usize,
    scope: &DeviceScope,
) -> Result<SearchResults<KeyRecord>, StoreError> {
    let matches_volume = |id| only.is_none_or(|only| only == id);
    let mut archived_volumes = volumes_of_device(source, device, only, SCAN_RECORDS)?;
    let has_unread_volumes = only.is_none() && archived_volumes.len() == SCAN_RECORDS;
    archived_volumes.retain(|volume| device.volume(volume.id).is_none());
    let mut recent_volumes: Vec<&Volume> = device.volumes.iter().collect();
    recent_volumes.sort_by_key(|volume| volume.gone);
    let mut round: Vec<KeyRef> = recent_volumes
        .into_iter()
        .chain(&archived_volumes)
        .filter(|volume| matches_volume(volume.id))
        .filter_map(|volume| volume.key)
        .collect();

    let mut found: Vec<KeyRecord> = Vec::new();
    let mut truncated = false;
    while !round.is_empty() && !truncated {
        let mut next = Vec::with_capacity(round.len());
        for key_ref in round {
            if found.len() >= limit {
                truncated = true;
                break;
            }

            let key = referenced_key(source, key_ref)?;
            next.extend(key.previous);
            if is_in_scope(source, &key, scope)? {
                found.push(key);
            }
        }
        round = next;
    }

    let remaining = limit.saturating_sub(found.len());

    // Read one key more than fits, to detect whether the result is truncated.
    let read_limit = remaining.saturating_add(1);
    let mut others =
        imported_keys_in_scope(source, device, matches_volume, None, read_limit, scope)?;
    others.extend(foreign_keys_in_scope(source, only, device.foreign_key, read_limit, scope)?);
    truncated |= has_unread_volumes || others.len() > remaining;
    found.extend(others.into_iter().take(remaining));

    found.sort_by_key(|key| (key.at.protector, std::cmp::Reverse(key.at.version)));
    Ok(SearchResults { items: found, truncated })
}

/// Returns the smallest record key that is greater than `key`.
pub(super) fn key_successor(key: &[u8]) -> Vec<u8> {
    let mut next = Vec::with_capacity(key.len() + 1);
    next.extend_from_slice(key);
    next.push(0);
    next
}
