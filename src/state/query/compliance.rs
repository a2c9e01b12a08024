//! Reads of the compliance policy and of exemptions, and what they make of a device.

use std::collections::BTreeSet;

use holdfast_core::domain::{
    Codes, CompliancePolicy, DeviceFacts, DeviceId, DevicePolicy, DriveFacts, Exemption, GroupName,
    Timestamp, User, Verdict, VolumeId, limits,
};

use super::{SCAN_RECORDS, Source, after, corrupt, decoded, keys, record};
use crate::records::{Device, ExemptionRecord, ExemptionState, PolicyVersion, Volume};
use crate::{CodecError, DayTotal, Heads, Store, StoreError, Table};

/// At most `limit` versions of the compliance policy, the newest first, before a version or from the newest on.
///
/// # Errors
/// A local fault of the store.
pub fn compliance_policies(
    store: &impl Store,
    before: Option<u64>,
    limit: usize,
) -> Result<Vec<PolicyVersion>, StoreError> {
    let newest = Heads::load(store)?.compliance_policy;
    let from = before.map_or(newest, |before| newest.min(before.saturating_sub(1)));
    let mut found = Vec::new();
    for version in (1..=from).rev().take(limit) {
        let Some(policy) = policy_version_from(store, version)? else { break };
        found.push(policy);
    }
    Ok(found)
}

pub(crate) fn policy_version_from(
    source: &impl Source,
    version: u64,
) -> Result<Option<PolicyVersion>, StoreError> {
    record(source, Table::Policies, &keys::sequence(version))
}

/// The policy in force and its version: 0 for the usual one, where nobody has set another.
///
/// # Errors
/// A local fault of the store; a policy that this program can't read is one.
pub fn compliance_policy(store: &impl Store) -> Result<(u64, CompliancePolicy), StoreError> {
    let newest = compliance_policies(store, None, 1)?.pop();
    let Some(newest) = newest else { return Ok((0, CompliancePolicy::usual())) };
    Ok((newest.version, parsed_policy(&newest)?))
}

/// What a version of the policy says.
///
/// # Errors
/// If this program can't read it.
pub fn parsed_policy(version: &PolicyVersion) -> Result<CompliancePolicy, StoreError> {
    let policy = CompliancePolicy::parse(version.text.as_str());
    policy.map_err(|error| corrupt(Table::Policies)(CodecError::Invalid(error)))
}

/// How many devices complied on each day, the oldest first; all that are kept, or from a day on.
///
/// # Errors
/// A local fault of the store.
pub fn totals(store: &impl Store, from_day: u32) -> Result<Vec<DayTotal>, StoreError> {
    let from = keys::day(from_day);
    let most = limits::TOTAL_DAYS as usize + 2;
    decoded(Table::Totals, &store.scan(Table::Totals, &[], &from, most)?)
}

pub(crate) fn exemption_from(
    source: &impl Source,
    scope: Option<DeviceId>,
    user: &User,
) -> Result<Option<ExemptionRecord>, StoreError> {
    record(source, Table::Exemptions, &keys::scoped_exemption(scope, user))
}

/// Returns at most `limit` exemptions, from the first or after the one with this scope and user.
/// Those for all devices come first, by user; then the others, by device and user.
///
/// # Errors
/// A local fault of the store.
pub fn exemptions(
    store: &impl Store,
    after_exemption: Option<&(Option<DeviceId>, User)>,
    limit: usize,
) -> Result<Vec<ExemptionRecord>, StoreError> {
    let start = after_exemption.map(|(scope, user)| after(&keys::scoped_exemption(*scope, user)));
    let records =
        store.scan(Table::Exemptions, &[], start.as_deref().unwrap_or_default(), limit)?;
    decoded(Table::Exemptions, &records)
}

/// Returns all exemptions whose keys begin with `prefix`; at most [`limits::EXEMPTIONS`].
pub(crate) fn exemptions_from(
    source: &impl Source,
    prefix: &[u8],
) -> Result<Vec<ExemptionRecord>, StoreError> {
    let (mut all, mut from) = (Vec::new(), Vec::new());
    loop {
        let records = source.range(Table::Exemptions, prefix, &from, SCAN_RECORDS)?;
        all.extend(decoded::<ExemptionRecord>(Table::Exemptions, &records)?);
        match records.last() {
            Some((key, _)) if records.len() == SCAN_RECORDS => from = after(key),
            _ => return Ok(all),
        }
    }
}

/// Whether all of these users are exempt at a device.
///
/// # Errors
/// A local fault of the store.
pub fn exemption_of(
    store: &impl Store,
    (device, users): (DeviceId, &[User]),
    now: Timestamp,
) -> Result<Exemption, StoreError> {
    let mut least = None;
    for user in users {
        let records =
            [exemption_from(store, None, user)?, exemption_from(store, Some(device), user)?];
        let exemption = records.iter().flatten().map(|found| found.grants(now)).max();
        least = Some(least.unwrap_or(Exemption::Granted).min(exemption.unwrap_or_default()));
    }
    Ok(least.unwrap_or_default())
}

/// Judges a device that is in these groups.
///
/// # Errors
/// A local fault of the store.
pub fn verdict(
    store: &impl Store,
    device: &Device,
    (policy, groups): (&CompliancePolicy, &BTreeSet<GroupName>),
    now: Timestamp,
) -> Result<Judged, StoreError> {
    let exemption = exemption_of(store, (device.id, &device.users), now)?;
    Ok(Judged::of(device, policy.of(groups), exemption, now))
}

/// What was made of a device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Judged {
    /// The verdict.
    pub verdict: Verdict,
    /// By what.
    pub policy: DevicePolicy,
    /// The volumes that count, in the order of their ids.
    pub drives: Vec<DriveFacts>,
}

impl Judged {
    /// Judges a device.
    pub fn of(device: &Device, policy: DevicePolicy, exemption: Exemption, now: Timestamp) -> Self {
        let drives = device.drives();
        let verdict = device.facts(&drives, exemption).judge(&policy, now);
        Self { verdict, policy, drives }
    }

    /// Why a volume does not meet the policy; nothing of one that does not count.
    pub fn codes_of(&self, device: &Device, volume: VolumeId) -> Codes {
        let drive = device.reported().zip(&self.drives).find(|(one, _)| one.id == volume);
        let facts = device.facts(&self.drives, Exemption::None);
        drive.map(|(_, drive)| facts.judge_drive(*drive, &self.policy.rules)).unwrap_or_default()
    }
}

impl ExemptionRecord {
    /// Returns what the exemption is worth at this time, within its scope.
    pub fn grants(&self, now: Timestamp) -> Exemption {
        match self.state {
            _ if self.until <= now => Exemption::None,
            ExemptionState::Requested => Exemption::Temporary,
            ExemptionState::Approved => Exemption::Granted,
            ExemptionState::Refused => Exemption::None,
        }
    }
}

impl Device {
    /// The volumes of its last report. Others are gone, or hold something else.
    pub fn reported(&self) -> impl Iterator<Item = &Volume> {
        let at = |volume: &Volume| volume.compliance.as_ref().map(|(_, at)| *at);
        let last = self.volumes.iter().filter_map(at).max();
        self.volumes.iter().filter(move |volume| last.is_some() && at(volume) == last)
    }

    /// What the verdict on them depends on.
    pub fn drives(&self) -> Vec<DriveFacts> {
        let facts = |volume: &Volume| {
            let (report, _) = volume.compliance.as_ref()?;
            Some(DriveFacts::new(report, volume.key.is_some()))
        };
        self.reported().filter_map(facts).collect()
    }

    /// What the verdict on the device depends on.
    pub fn facts<'a>(&self, drives: &'a [DriveFacts], exemption: Exemption) -> DeviceFacts<'a> {
        DeviceFacts { drives, has_tpm: self.has_tpm, first_seen: self.first_seen, exemption }
    }
}
