//! The facts about a device that its signed evidence states.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_core::domain::{
    AuditAction, AuditOutcome, AuditPosition, AuditRecord, CompliancePolicy, DeviceId, ProtectorId,
    Timestamp, VolumeId, limits,
};

use crate::query::devices::names::{SimilarRecord, similar_records};
use crate::query::escrow::holders::claimed_ids;
use crate::query::{
    DeviceEvaluation, SCAN_RECORDS, SearchLimits, SearchResults, UnlockOverview, all_keys_of,
    audit_records, audit_span, device_from, device_restrictions, foreign_copies, held_keys,
    merge_family, newest_key_record, referenced_key, summary_of, unlock_overview,
};
use crate::records::{Device, KeyRecord, KeyRef, Mark};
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
    /// The lost mark that applies to the device, which may be that of a linked record.
    pub lost: Option<Mark>,
    /// The legal hold that applies to the device, which may be that of a linked record.
    pub hold: Option<Mark>,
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
    /// The keys of other records to which an administrator has ended the device's claim.
    pub ended_claims: BTreeSet<KeyRef>,
    /// The deleted keys whose ids the device has reported. Their disclosures are unknown.
    pub deleted_keys: BTreeSet<ProtectorId>,
    /// The newest audit record that was taken into account.
    pub head: AuditPosition,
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
/// all merged records, and all other keys that those records hold.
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
    let held = held_keys(store, &merged, SearchLimits::NONE)?;
    let ended_claims = held.ended.iter().map(|key| key.at).collect();
    let mut keys = [held.keys, held.ended].concat();
    let mut deleted_keys = BTreeSet::new();
    for record in &merged {
        keys.extend(all_keys_of(store, record, usize::MAX)?);
        deleted_keys.extend(claimed_ids(store, Table::DeletedKeys, record, usize::MAX)?);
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

    merged.retain(|record| record.id != id);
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

    let restrictions = device_restrictions(store, id)?;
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
        lost: restrictions.lost,
        hold: restrictions.hold,
        newest_keys,
        listed_keys,
        disclosures,
        disclosed_without_record,
        ended_claims,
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
