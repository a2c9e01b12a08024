//! The facts about a device that its signed evidence states.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_core::domain::{
    AuditAction, AuditOutcome, AuditPosition, AuditRecord, CompliancePolicy, DeviceId, ProtectorId,
    Text, Timestamp, User, VolumeId, limits,
};

use crate::query::devices::names::{SimilarRecord, similar_records};
use crate::query::holders::held_keys::{Effort, SharedId, restricted_keys};
use crate::query::{
    Connection, DeviceCache, DeviceEvaluation, ImportedRecord, KeyRelation, SCAN_RECORDS, Search,
    SearchResults, Source, UnlockOverview, all_keys_of, assigned_users, audit_records, audit_span,
    claimants, claimed_ids, claims_from, device_from, foreign_copies, merge_family,
    newest_key_record, referenced_key, summary_of, unlock_overview,
};
use crate::records::{Claim, Device, KeyRecord, KeyRef, Mark, is_label};
use crate::{KeySummary, StateMeta, Store, StoreError, Table};

/// The last reported state of a device, and the disclosures of its keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceEvidence {
    /// The device, with the last report of each volume.
    pub device: Device,
    /// The verdict on the last report at its own time, under the default policy. It is not affected
    /// by a later policy, by exemptions, by the lost mark or by other devices' claims to a volume.
    pub last_verdict: DeviceEvaluation,
    /// The names of the unexamined methods that the policy accepted at the time of the last report.
    /// The rules are selected by the device's present groups. `last_verdict` accepts these methods.
    pub accepted: BTreeSet<String>,
    /// The other records of the same machine.
    pub merged: Vec<Device>,
    /// The other records with the device's firmware UUID, serial number or name.
    pub similar: Vec<SimilarRecord>,
    /// Whether there may be more similar records than `similar` lists.
    pub has_more_similar: bool,
    /// The lost mark of the device, or of a record that is merged with it.
    pub lost: Option<Mark>,
    /// The legal hold of the device, or of a record that is merged with it.
    pub hold: Option<Mark>,
    /// The other records with a lost mark or a legal hold whose restrictions the machine inherits.
    pub marked_predecessors: Vec<MarkedRecord>,
    /// The imported keys of the machine's records, and the keys of other records that it holds.
    pub stored_keys: Vec<StoredKeyFacts>,
    /// The newest key of each of the device's volumes that has one.
    pub newest_keys: BTreeMap<VolumeId, KeySummary>,
    /// The stored keys that the device lists, by id. For each id this is the device's own foreign
    /// copy if it has one, and otherwise the newest version.
    pub listed_keys: BTreeMap<ProtectorId, KeyRef>,
    /// The state of network unlock; `None` if no record of the machine has a binding.
    pub network_unlock: Option<UnlockOverview>,
    /// The audit records of the disclosures, including retries, by sequence number.
    pub disclosures: BTreeMap<u64, AuditRecord>,
    /// The keys that were disclosed without a record in the stored audit log: before their import,
    /// or in the archived part of the log.
    pub disclosed_without_record: BTreeSet<KeyRef>,
    /// How the machine is connected with each key of another record.
    pub relations: BTreeMap<KeyRef, KeyRelation>,
    /// The sequence numbers of the disclosures of keys whose records share an id with the machine
    /// and with many others, as clones do. They are not in `disclosures`.
    pub disclosures_of_clones: BTreeSet<u64>,
    /// The deleted keys whose ids the device has reported. Their disclosures are unknown.
    pub deleted_keys: BTreeSet<ProtectorId>,
    /// The newest audit record that was taken into account.
    pub head: AuditPosition,
}

/// Another record with a lost mark or a legal hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MarkedRecord {
    pub id: DeviceId,
    pub connection: Connection,
    pub lost_at: Option<Timestamp>,
    pub held_at: Option<Timestamp>,
}

/// What the evidence states about a key that no report describes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredKeyFacts {
    pub key: KeyRef,
    /// The record under which the key is stored, and its name at that time.
    pub device: DeviceId,
    pub host_name: Text,
    /// The volume, if the key's source has stated one.
    pub volume: Option<VolumeId>,
    /// When the key was created or escrowed; `None` if its source has stated no time.
    pub created_at: Option<Timestamp>,
    /// The users that the source has stated, and those to whom the key is assigned. It is empty for
    /// the key of another machine's record.
    pub users: Vec<User>,
    /// The users who were removed or replaced. An inventory may drop a stolen computer before
    /// anybody marks it as lost.
    pub former_users: Vec<User>,
}

impl StoredKeyFacts {
    fn of(key: &KeyRecord) -> Self {
        let has_volume = key.imported_as().is_none() || key.source_volume.is_some();
        Self {
            key: key.at,
            device: key.device,
            host_name: key.host_name.clone(),
            volume: Some(key.volume).filter(|id| has_volume && !is_label(*id)),
            created_at: key.source_time(),
            users: Vec::new(),
            former_users: Vec::new(),
        }
    }

    /// Returns the facts about an imported key of `device`.
    fn with_users(
        source: &impl Source,
        device: &Device,
        key: &KeyRecord,
    ) -> Result<Self, StoreError> {
        let record = ImportedRecord::for_key(source, key, device)?;
        let (mut former_users, mut users): (Vec<_>, Vec<_>) =
            key.users.iter().cloned().partition(|user| record.is_former_user(user));
        users.extend(assigned_users(source, key)?.into_iter().map(|account| account.user));
        users.dedup_by(|user, other| user.is_same(other));

        // The stored entries still have the keys that a removal has ended.
        let entries = claims_from(source, key.device)?.users.entries.into_iter();
        let assignees = entries.filter(|entry| entry.has_or_had_key(key.at.protector));
        former_users.extend(assignees.map(|entry| entry.user));
        former_users.retain(|former| users.iter().all(|user| !user.is_same(former)));
        former_users.dedup_by(|user, other| user.is_same(other));

        Ok(Self { users, former_users, ..Self::of(key) })
    }
}

/// Returns [`DeviceEvidence::marked_predecessors`].
fn marked_predecessors(
    store: &impl Store,
    machine: &[Device],
) -> Result<Vec<MarkedRecord>, StoreError> {
    let ids = || machine.iter().map(|record| record.id);
    let mut unrelated = Vec::new();
    for id in ids() {
        unrelated.extend(claimants(store, Claim::unrelated_to(id), usize::MAX)?);
    }
    let search = Search::of_machines(store, ids(), unrelated, limits::MAX_RESTRICTING_DEVICES)?;

    let mut marked = Vec::new();
    for record in search.related.devices.iter().filter_map(|related| related.record.as_ref()) {
        let [lost_at, held_at] =
            [&record.lost, &record.hold].map(|mark| mark.as_ref().map(|mark| mark.at));
        if lost_at.or(held_at).is_some()
            && ids().all(|id| id != record.id)
            && let Some(&connection) = search.connections.get(&record.id)
        {
            marked.push(MarkedRecord { id: record.id, connection, lost_at, held_at });
        }
    }
    Ok(marked)
}

/// Returns the sequence numbers of the disclosures of all keys that the records with one of `ids`
/// store or restrict.
fn disclosures_of_crowds(
    store: &impl Store,
    ids: &BTreeSet<SharedId>,
    last: u64,
) -> Result<BTreeSet<u64>, StoreError> {
    let mut records = BTreeSet::new();
    for id in ids {
        records.extend(id.records(store, usize::MAX)?);
    }

    let mut keys = Vec::new();
    let mut crowd = Vec::new();
    for id in records {
        let Some(record) = device_from(store, id)? else { continue };
        keys.extend(all_keys_of(store, &record, usize::MAX)?);
        crowd.push(record);
    }
    let restricted = restricted_keys(store, &crowd, Effort::Unbounded)?;
    keys.extend(restricted.keys.into_iter().map(|(key, _)| key));

    let mut sequences = BTreeSet::new();
    for key in keys {
        sequences.extend(disclosures_of(store, &key, last)?.iter().map(|record| record.sequence));
    }
    Ok(sequences)
}

/// Returns [`DeviceEvidence::last_verdict`].
fn last_verdict(
    store: &impl Store,
    mut device: Device,
    accepted: BTreeSet<String>,
) -> Result<DeviceEvaluation, StoreError> {
    device.lost = None;
    for volume in &mut device.volumes {
        volume.moved_to = None;
    }

    let mut policy = CompliancePolicy::built_in().for_groups(&BTreeSet::new());
    policy.rules.accept_unexamined = Some(accepted);

    let user_exemption = Default::default();
    let own_exemptions = Default::default();
    DeviceEvaluation::of(
        store,
        &device,
        &policy,
        user_exemption,
        &own_exemptions,
        device.last_report(),
    )
}

/// Returns [`DeviceEvidence::accepted`]; empty if that version of the policy is no longer stored.
fn accepted_methods(store: &impl Store, device: &Device) -> Result<BTreeSet<String>, StoreError> {
    let versions = crate::query::compliance_policies(store, None, usize::MAX)?;
    let Some(version) = versions.iter().find(|version| version.set_at <= device.last_report())
    else {
        return Ok(BTreeSet::new());
    };

    let policy = crate::query::parsed_policy(version)?;
    let groups = crate::query::groups_of(store, device.id)?;
    Ok(policy.for_groups(&groups).rules.accept_unexamined.unwrap_or_default())
}

/// Returns the facts about a device, or `None` if it is unknown. The disclosures cover the keys of
/// all merged records, and all other keys that those records restrict.
pub fn device_evidence(
    store: &impl Store,
    id: DeviceId,
) -> Result<Option<DeviceEvidence>, StoreError> {
    // The head is read first, so that the keys show every disclosure up to the head.
    let meta = StateMeta::load(store)?;
    let head = meta.audit;
    let Some(device) = device_from(store, id)? else { return Ok(None) };
    let mut merged = merge_family(store, id)?;

    // Include the keys whose claims have ended, because ending a claim must not remove a disclosure
    // from the evidence.
    let restricted = restricted_keys(store, &merged, Effort::Unbounded)?;
    let relations = restricted.keys.iter().map(|(key, relation)| (key.at, *relation)).collect();

    let mut keys = Vec::new();
    let mut stored_keys = Vec::new();
    let mut deleted_keys = BTreeSet::new();
    let cache = &DeviceCache::new(store);
    for record in &merged {
        let own_keys = all_keys_of(store, record, usize::MAX)?;
        for key in own_keys.iter().filter(|key| key.imported_as().is_some()) {
            stored_keys.push(StoredKeyFacts::with_users(cache, record, key)?);
        }
        keys.extend(own_keys);
        deleted_keys.extend(claimed_ids(store, Table::DeletedKeys, record, usize::MAX)?);
    }
    stored_keys.sort_by_key(|key| std::cmp::Reverse(key.created_at));

    for (key, relation) in restricted.keys {
        if matches!(relation, KeyRelation::Held(_)) {
            stored_keys.push(StoredKeyFacts::of(&key));
        }
        keys.push(key);
    }

    let mut disclosures = BTreeMap::new();
    let mut disclosed_without_record = BTreeSet::new();
    for key in keys {
        let records = disclosures_of(store, &key, head.sequence)?;

        // A key that was disclosed before its first stored audit record, or that has no record at
        // all, has a disclosure that the log does not show.
        let first_recorded = records.first().map(|record| record.time);
        if key.disclosed_at.is_some()
            && (first_recorded.is_none() || first_recorded > key.first_disclosed_at)
        {
            disclosed_without_record.insert(key.at);
        }
        disclosures.extend(records.into_iter().map(|record| (record.sequence, record)));
    }

    let mut disclosures_of_clones =
        disclosures_of_crowds(store, &restricted.crowded_ids, head.sequence)?;
    disclosures_of_clones.retain(|sequence| !disclosures.contains_key(sequence));

    let marked_predecessors = marked_predecessors(store, &merged)?;
    merged.retain(|record| record.id != id);
    let machine = || std::iter::once(&device).chain(&merged);
    let lost = machine().find_map(|record| record.lost.clone());
    let hold = machine().find_map(|record| record.hold.clone());

    let mut newest_keys = BTreeMap::new();
    for volume in &device.volumes {
        let Some(key_ref) = volume.key else { continue };
        let key = referenced_key(store, key_ref)?;
        newest_keys.insert(volume.id, summary_of(store, &key, &device)?);
    }

    let mut listed_keys = BTreeMap::new();
    for protector in device.listed_key_ids() {
        let copy = foreign_copies(store, protector)?.into_iter().find(|key| key.device == id);
        let newest = newest_key_record(store, protector)?;
        if let Some(key) = copy.or(newest) {
            listed_keys.insert(protector, key.at);
        }
    }

    let accepted = accepted_methods(store, &device)?;
    let last_verdict = last_verdict(store, device.clone(), accepted.clone())?;
    let SearchResults { items: mut similar, truncated } = similar_records(store, &device)?;
    let has_more_similar = truncated || similar.len() > limits::MAX_REPLY_DEVICES;
    similar.truncate(limits::MAX_REPLY_DEVICES);

    Ok(Some(DeviceEvidence {
        network_unlock: unlock_overview(store, &meta, &device)?
            .filter(UnlockOverview::has_bindings),
        device,
        last_verdict,
        accepted,
        merged,
        similar,
        has_more_similar,
        lost,
        hold,
        marked_predecessors,
        stored_keys,
        newest_keys,
        listed_keys,
        disclosures,
        disclosed_without_record,
        relations,
        disclosures_of_clones,
        deleted_keys,
        head,
    }))
}

/// Returns the stored audit records of a key's disclosures, up to the sequence number `last`. The
/// audit log has no index by key, so this scans the period from the first disclosure to the last
/// possible retry.
fn disclosures_of(
    store: &impl Store,
    key: &KeyRecord,
    last: u64,
) -> Result<Vec<AuditRecord>, StoreError> {
    let mut disclosures = Vec::new();
    let Some((first, newest)) = key.first_disclosed_at.zip(key.disclosed_at) else {
        return Ok(disclosures);
    };

    // The end of the period is exclusive, so `+ 1` includes the last millisecond of the retry
    // window. `min` and `max` keep the period valid even if the two times are out of order.
    let end = newest.max(first).as_millis().saturating_add(limits::DISCLOSURE_RETRY_WINDOW_MS + 1);
    let span = audit_span(store, first.min(newest)..Timestamp::from_millis(end), last)?;

    let mut next = span.start;
    let end = span.end;
    loop {
        let page = audit_records(store, next, end.saturating_sub(1), SCAN_RECORDS)?;
        let Some(newest) = page.last() else { return Ok(disclosures) };
        next = newest.sequence.saturating_add(1);
        disclosures.extend(page.into_iter().filter(|record| {
            record.action == AuditAction::Disclose
                && !matches!(record.outcome, AuditOutcome::Refused(_))
                && record.protector == Some(key.at.protector)
                && record.version == key.at.version
        }));
    }
}
