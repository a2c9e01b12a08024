//! All devices in memory, a row each, with the verdict on it.

use std::collections::BTreeSet;

use bytes::Bytes;
use holdfast_core::domain::{
    CompliancePolicy, ComplianceStatus, DeviceFacts, DeviceId, DevicePolicy, Epoch, GroupName,
    Reach, Timestamp, User,
};
use holdfast_core::report::Report;

use super::exemptions::Exemptions;
use super::idle::{make_way, when_idle};
use super::kinds::is_about;
use super::row::{Entry, Row, lacks_key, text_of, traits_of};
use super::rows::Rows;
use super::selection::{Filter, Mark, Selection};
use crate::{KeyRef, Store, StoreError, Table, query};

/// Devices that are read from the store at once.
const PAGE: usize = 1000;
/// How long a verdict counts that the time may change: an exemption ends, or the days of grace.
const FRESH_MS: u64 = 60_000;

/// Devices that are in the same groups.
#[derive(Debug, Clone, Default)]
struct GroupSet {
    names: BTreeSet<GroupName>,
    policy: DevicePolicy,
    counts: Counts,
}

/// How many devices there are of each status, in the order of [`ComplianceStatus::ALL`].
pub type Counts = [u64; ComplianceStatus::ALL.len()];

/// What is known of keys that no device's record says.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyFacts {
    /// The newest epoch of the escrow key.
    pub epoch: Option<Epoch>,
    /// Keys that did not open when this server last tried.
    pub unopened: BTreeSet<KeyRef>,
}

/// All devices.
#[derive(Debug)]
pub struct Fleet {
    pub(super) rows: Rows,
    sets: Vec<GroupSet>,
    policy: CompliancePolicy,
    version: u64,
    exemptions: Exemptions,
    judged_at: Timestamp,
    keys: KeyFacts,
}

impl Fleet {
    /// Reads all devices.
    ///
    /// # Errors
    /// A local fault of the store.
    pub fn read(store: &impl Store, now: Timestamp) -> Result<Self, StoreError> {
        let mut fleet = Self {
            rows: Rows::default(),
            sets: vec![GroupSet::default()],
            policy: CompliancePolicy::default(),
            version: 0,
            exemptions: Exemptions::default(),
            judged_at: now,
            keys: KeyFacts::default(),
        };
        fleet.read_rules(store)?;
        let mut from = Vec::new();
        loop {
            let records = store.scan(Table::Devices, &[], &from, PAGE)?;
            for (key, value) in &records {
                fleet.put(store, key, value)?;
            }
            match records.last() {
                Some((key, _)) if records.len() == PAGE => from = [key, &[0][..]].concat(),
                _ => break,
            }
        }
        fleet.rows.settle();
        Ok(fleet)
    }

    /// Follows changes of the store, the oldest first. [`Fleet::settle`] has to come before devices are selected.
    ///
    /// # Errors
    /// A local fault of the store.
    pub fn follow(
        &mut self,
        store: &impl Store,
        changes: &[(Table, Bytes, Option<Bytes>)],
        now: Timestamp,
    ) -> Result<(), StoreError> {
        let is_rule = |table: Table| matches!(table, Table::Policies | Table::Exemptions);
        let new_rules = changes.iter().any(|(table, ..)| is_rule(*table));
        if new_rules {
            self.read_rules(store)?;
        }
        for (table, key, value) in changes {
            match (table, value) {
                (Table::Devices, Some(value)) => self.put(store, key, value)?,
                (Table::DeviceGroups | Table::Enrolments, _) => self.regroup(store, key)?,
                _ => {}
            }
        }
        self.rows.make_room();
        let age = now.as_millis().saturating_sub(self.judged_at.as_millis());
        if new_rules || age > FRESH_MS {
            self.judge_all(now);
        }
        Ok(())
    }

    /// Puts the names of new devices in order. Many at once cost each of them far less than a few.
    pub fn settle(&mut self) {
        self.rows.settle();
    }

    fn read_rules(&mut self, store: &impl Store) -> Result<(), StoreError> {
        (self.version, self.policy) = query::compliance_policy(store)?;
        self.exemptions = Exemptions::default();
        let mut last: Option<(Option<DeviceId>, User)> = None;
        loop {
            let page = query::exemptions(store, last.as_ref(), PAGE)?;
            let Some(newest) = page.last() else { break };
            last = Some((newest.scope(), newest.user.clone()));
            page.into_iter().for_each(|one| self.exemptions.add(one));
        }
        for set in &mut self.sets {
            set.policy = self.policy.of(&set.names);
        }
        Ok(())
    }

    /// Number of the set of these groups.
    fn set_of(&mut self, names: BTreeSet<GroupName>) -> u32 {
        let known = self.sets.iter().position(|set| set.names == names);
        let number = known.unwrap_or_else(|| {
            let policy = self.policy.of(&names);
            self.sets.push(GroupSet { names, policy, ..GroupSet::default() });
            self.sets.len() - 1
        });
        u32::try_from(number).unwrap_or_default()
    }

    fn put(&mut self, store: &impl Store, key: &[u8], value: &Bytes) -> Result<(), StoreError> {
        let device = query::device_of(key, value)?;
        let groups = match self.entry(device.id, &Reach::ALL) {
            Some(known) => known.groups,
            None => {
                let names = query::groups_of(store, device.id)?;
                self.set_of(names)
            }
        };
        let keyless = lacks_key(store, &device)?;
        let (text, traits) = (text_of(&device), traits_of(&device));
        let (place, old) = self.rows.put(Row::of(&device, groups, keyless), &text, traits);
        if let Some(old) = old {
            self.count(&old, -1);
        }
        self.judge(place, self.judged_at);
        Ok(())
    }

    fn regroup(&mut self, store: &impl Store, key: &[u8]) -> Result<(), StoreError> {
        let Ok(id) = DeviceId::from_slice(key) else { return Ok(()) };
        let Some(place) = self.rows.place(id) else { return Ok(()) };
        let names = query::groups_of(store, id)?;
        let groups = self.set_of(names);
        if let Some(row) = self.rows.row_mut(place) {
            let old = *row;
            row.groups = groups;
            self.count(&old, -1);
            self.judge(place, self.judged_at);
        }
        Ok(())
    }

    fn count(&mut self, row: &Row, by: i64) {
        if row.joined {
            return;
        }
        let set = self.sets.get_mut(row.groups as usize);
        if let Some(count) = set.and_then(|set| set.counts.get_mut(row.status as usize)) {
            *count = count.saturating_add_signed(by);
        }
    }

    /// Judges the device in this place, and counts it.
    fn judge(&mut self, place: usize, now: Timestamp) {
        let Some(entry) = self.rows.entry(place) else { return };
        let Some(set) = self.sets.get(entry.groups as usize) else { return };
        let exemption = self.exemptions.of(entry.id, entry.users(), now);
        let verdict = DeviceFacts { exemption, ..entry.facts() }.judge(&set.policy, now);
        if let Some(row) = self.rows.row_mut(place) {
            (row.exemption, row.status, row.codes) = (exemption, verdict.status, verdict.codes);
            let judged = *row;
            self.count(&judged, 1);
        }
    }

    /// Judges all devices again: rules have changed, or time has passed.
    fn judge_all(&mut self, now: Timestamp) {
        for set in &mut self.sets {
            set.counts = Counts::default();
        }
        for place in 0..self.rows.len() {
            self.judge(place, now);
        }
        self.judged_at = now;
    }

    /// Takes what is known of keys by now.
    pub fn know_keys(&mut self, keys: KeyFacts) {
        self.keys = keys;
    }

    pub(super) const fn keys(&self) -> &KeyFacts {
        &self.keys
    }

    /// Version of the policy by which devices are judged; 0 for the usual one.
    pub const fn policy_version(&self) -> u64 {
        self.version
    }

    /// What is wanted of a device.
    pub(super) fn policy_of(&self, row: &Row) -> Option<&DevicePolicy> {
        self.sets.get(row.groups as usize).map(|set| &set.policy)
    }

    /// A device, if it is within reach.
    pub(super) fn entry(&self, id: DeviceId, reach: &Reach) -> Option<Entry<'_>> {
        let entry = self.rows.entry(self.rows.place(id)?)?;
        let set = self.sets.get(entry.groups as usize)?;
        reach.covers(&set.names).then_some(entry)
    }

    /// Where a device is in any order.
    pub fn mark(&self, id: DeviceId) -> Option<Mark> {
        self.entry(id, &Reach::ALL).map(Entry::mark)
    }

    /// How many devices within reach there are of each status.
    pub fn counts(&self, reach: &Reach) -> Counts {
        let mut counts = Counts::default();
        for set in self.sets.iter().filter(|set| reach.covers(&set.names)) {
            counts.iter_mut().zip(set.counts).for_each(|(all, some)| *all += some);
        }
        counts
    }

    /// The same of those that are wanted; under another policy if one is given, by which the filter goes too.
    pub fn counts_of(
        &self,
        filter: &Filter,
        policy: Option<&CompliancePolicy>,
        reach: &Reach,
        now: Timestamp,
    ) -> Counts {
        if policy.is_none() && *filter == Filter::default() {
            return self.counts(reach);
        }
        let policies = policy.map(|policy| self.sets.iter().map(|set| policy.of(&set.names)));
        let policies: Option<Vec<_>> = policies.map(Iterator::collect);
        let within = self.within(filter, reach);
        let mut counts = Counts::default();
        when_idle(|| {
            let found = self.rows.find(filter, |row| is_in(&within, &row));
            let found = found.into_iter().inspect(|place| make_way(*place));
            for entry in found.filter_map(|place| self.rows.entry(place as usize)) {
                let policy = policies.as_ref().and_then(|all| all.get(entry.groups as usize));
                let verdict =
                    policy.map_or(entry.verdict(), |policy| entry.facts().judge(policy, now));
                let row = Row { status: verdict.status, codes: verdict.codes, ..*entry.row };
                if filter.takes(Entry { row: &row, ..entry }, now) {
                    counts
                        .iter_mut()
                        .skip(row.status as usize)
                        .take(1)
                        .for_each(|count| *count += 1);
                }
            }
        });
        counts
    }

    /// Which sets of groups are within reach and wanted.
    fn within(&self, filter: &Filter, reach: &Reach) -> Vec<bool> {
        let is_wanted = |set: &GroupSet| {
            reach.covers(&set.names)
                && filter.group.as_ref().is_none_or(|group| set.names.contains(group))
        };
        self.sets.iter().map(is_wanted).collect()
    }

    /// The devices within reach that are wanted, in their order.
    pub fn select(
        &self,
        report: Report,
        selection: &Selection,
        reach: &Reach,
        now: Timestamp,
    ) -> Vec<DeviceId> {
        let Selection { filter, order, after, limit } = selection;
        let within = self.within(filter, reach);
        when_idle(|| {
            let found = self.rows.find(filter, |row| {
                is_in(&within, &row) && is_about(report, &row) && filter.takes(row, now)
            });
            self.rows.sorted(found, *order, after.as_ref(), *limit)
        })
    }
}

fn is_in(within: &[bool], row: &Row) -> bool {
    !row.joined && within.get(row.groups as usize).copied().unwrap_or_default()
}
