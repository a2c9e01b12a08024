//! Queries of the compliance policy and exemptions, and the evaluation of devices against them.

pub(super) mod device_exemptions;
pub(super) mod evidence;
pub(super) mod export;
pub(super) mod key_evidence;

use std::collections::{BTreeMap, BTreeSet};

use holdfast_core::domain::{
    CompliancePolicy, DeviceId, DevicePolicy, DevicePosture, Exemption, ExemptionSubject,
    GroupName, Rules, Timestamp, User, Verdict, VolumeId, limits,
};

use super::{
    DeviceExemptions, SCAN_RECORDS, Source, corruption_error, decode_records, key_successor, keys,
    read_record,
};
use crate::records::{Device, ExemptionRecord, ExemptionState, PolicyVersion, Volume};
use crate::{CodecError, DayTotal, StateMeta, Store, StoreError, Table};

/// Returns at most `limit` versions of the compliance policy, newest first, starting below version
/// `before` or at the newest.
pub fn compliance_policies(
    store: &impl Store,
    before: Option<u64>,
    limit: usize,
) -> Result<Vec<PolicyVersion>, StoreError> {
    let newest = StateMeta::load(store)?.compliance_policy;
    let from = before.map_or(newest, |before| newest.min(before.saturating_sub(1)));

    let mut policies = Vec::new();
    for version in (1..=from).rev().take(limit) {
        let Some(policy) = policy_version_from(store, version)? else { break };
        policies.push(policy);
    }
    Ok(policies)
}

pub(crate) fn policy_version_from(
    source: &impl Source,
    version: u64,
) -> Result<Option<PolicyVersion>, StoreError> {
    read_record(source, Table::Policies, &keys::sequence(version))
}

/// Returns the current compliance policy and its version. If no policy has been set, returns the
/// default policy as version 0.
pub fn compliance_policy(store: &impl Store) -> Result<(u64, CompliancePolicy), StoreError> {
    let Some(newest) = compliance_policies(store, None, 1)?.pop() else {
        return Ok((0, CompliancePolicy::built_in()));
    };
    Ok((newest.version, parsed_policy(&newest)?))
}

/// Returns the rules of the current policy that apply to a device.
pub fn device_rules(store: &impl Store, device: DeviceId) -> Result<Rules, StoreError> {
    let (_, policy) = compliance_policy(store)?;
    Ok(policy.for_groups(&super::groups_of(store, device)?).rules)
}

/// Parses a stored version of the compliance policy.
pub fn parsed_policy(version: &PolicyVersion) -> Result<CompliancePolicy, StoreError> {
    CompliancePolicy::parse(version.text.as_str())
        .map_err(CodecError::Invalid)
        .map_err(corruption_error(Table::Policies))
}

/// Returns the stored daily compliance totals from `from_day` onwards, oldest first.
pub fn totals(store: &impl Store, from_day: u32) -> Result<Vec<DayTotal>, StoreError> {
    let from = keys::day(from_day);
    let max_records = limits::TOTALS_RETENTION_DAYS as usize + 2;
    let records = store.scan(Table::Totals, &[], &from, max_records)?;
    decode_records(Table::Totals, &records)
}

/// Returns a person's exemption on one device, or on all devices if `scope` is `None`. If there are
/// several exemptions under different spellings of the person's name, the newest applies.
pub(crate) fn exemption_from(
    source: &impl Source,
    scope: Option<DeviceId>,
    user: &User,
) -> Result<Option<ExemptionRecord>, StoreError> {
    let candidates = exemptions_from(source, &keys::exemptions_of_name(scope, user))?;
    if candidates.is_empty() {
        return Ok(None);
    }

    let domains = super::user_domains_from(source)?;
    Ok(candidates
        .into_iter()
        .filter(|exemption| exemption.is_for(user, &domains))
        .max_by_key(|exemption| exemption.at))
}

/// Returns at most `limit` exemptions, starting after the scope and subject in `after_exemption` if
/// given. The exemptions for all devices come first, ordered by user. The other exemptions follow,
/// ordered by device and user.
pub fn exemptions(
    store: &impl Store,
    after_exemption: Option<&(Option<DeviceId>, ExemptionSubject)>,
    limit: usize,
) -> Result<Vec<ExemptionRecord>, StoreError> {
    let start = after_exemption
        .map(|(scope, subject)| key_successor(&keys::scoped_exemption(*scope, subject)))
        .unwrap_or_default();
    let records = store.scan(Table::Exemptions, &[], &start, limit)?;
    decode_records(Table::Exemptions, &records)
}

/// Returns all exemptions whose keys begin with `prefix`; at most [`limits::MAX_EXEMPTIONS`].
pub(crate) fn exemptions_from(
    source: &impl Source,
    prefix: &[u8],
) -> Result<Vec<ExemptionRecord>, StoreError> {
    let mut exemptions = Vec::new();
    let mut from = Vec::new();
    loop {
        let records = source.range(Table::Exemptions, prefix, &from, SCAN_RECORDS)?;
        exemptions.extend(decode_records::<ExemptionRecord>(Table::Exemptions, &records)?);
        match records.last() {
            Some((key, _)) if records.len() == SCAN_RECORDS => from = key_successor(key),
            _ => return Ok(exemptions),
        }
    }
}

/// Returns the compliance exemption that applies to a device: the weakest exemption among its
/// users, or none if it has no users.
pub fn exemption_of(
    store: &impl Store,
    device: DeviceId,
    users: &[User],
    now: Timestamp,
) -> Result<Exemption, StoreError> {
    let mut weakest = None;
    for user in users {
        // For each user the stronger of the two exemptions counts. The device then gets the weakest
        // result among its users.
        let records =
            [exemption_from(store, None, user)?, exemption_from(store, Some(device), user)?];
        let exemption =
            records.iter().flatten().map(|record| record.grants(now)).max().unwrap_or_default();
        weakest = Some(weakest.unwrap_or(Exemption::Granted).min(exemption));
    }

    Ok(weakest.unwrap_or_default())
}

/// Evaluates a device against the compliance policy for its groups, taking all exemptions into
/// account.
pub fn verdict(
    store: &impl Store,
    device: &Device,
    policy: &CompliancePolicy,
    groups: &BTreeSet<GroupName>,
    now: Timestamp,
) -> Result<DeviceEvaluation, StoreError> {
    let exemption = exemption_of(store, device.id, device.main_users(), now)?;
    let own_exemptions = super::device_exemptions(store, device.id)?;
    DeviceEvaluation::of(store, device, &policy.for_groups(groups), exemption, &own_exemptions, now)
}

/// The result of evaluating a device against the compliance policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceEvaluation {
    pub verdict: Verdict,
    /// The exemption that reports show for the device.
    pub exemption: Exemption,
    /// The verdicts of the volumes in the device's last report.
    pub volumes: BTreeMap<VolumeId, Verdict>,
}

impl DeviceEvaluation {
    /// Evaluates a device's last report against the compliance policy that applies to it, with the
    /// exemption of its users and its own exemptions.
    pub fn of(
        store: &impl Store,
        device: &Device,
        policy: &DevicePolicy,
        user_exemption: Exemption,
        own_exemptions: &DeviceExemptions,
        now: Timestamp,
    ) -> Result<Self, StoreError> {
        let reported_volume_ids = || device.reported().map(|volume| volume.id);
        let reported = super::reported_drives(store, device)?;
        let covered_codes: Vec<_> = device
            .reported()
            .map(|volume| own_exemptions.covered(volume.id, &volume.present_findings(), now))
            .collect();

        let posture = DevicePosture {
            drives: &reported.drives,
            notes: &reported.notes,
            covered: &covered_codes,
            has_tpm: device.has_tpm,
            first_seen: device.first_seen,
            last_report: device.last_report(),
            is_lost: device.lost.is_some(),
            has_id_conflict: device.has_id_conflict(),
            exemption: user_exemption.max(own_exemptions.of(&ExemptionSubject::Device, now)),
            volume_exemptions: &own_exemptions.of_volumes(reported_volume_ids(), now),
        };

        let verdict = posture.evaluate(policy, now);
        let volumes =
            reported_volume_ids().zip(posture.evaluate_volumes(&policy.rules, now)).collect();
        Ok(Self { verdict, exemption: verdict.exemption(posture.exemption), volumes })
    }
}

impl ExemptionRecord {
    /// Returns the level of exemption that this record gives at `now`, within its scope.
    pub fn grants(&self, now: Timestamp) -> Exemption {
        if self.until <= now {
            return Exemption::None;
        }

        match self.state {
            ExemptionState::Requested => Exemption::Temporary,
            ExemptionState::Approved => Exemption::Granted,
            ExemptionState::Refused => Exemption::None,
        }
    }
}

impl Device {
    /// Returns the volumes in the device's last report, and the missing ones that still have a
    /// finding. The other volumes have been removed or reformatted.
    pub fn reported(&self) -> impl Iterator<Item = &Volume> {
        self.volumes
            .iter()
            .filter(|volume| (!volume.gone || volume.is_remembered) && volume.compliance.is_some())
    }

    /// Returns the time of the device's last report; zero if that report has no volume.
    pub fn last_report(&self) -> Timestamp {
        self.reported()
            .filter_map(|volume| volume.compliance.as_ref())
            .map(|(_, reported_at)| *reported_at)
            .max()
            .unwrap_or_default()
    }

    /// Returns true if several running machines act as the device, and it is not retired.
    pub const fn has_id_conflict(&self) -> bool {
        self.id_conflict_at.is_some() && self.retired.is_none()
    }
}
