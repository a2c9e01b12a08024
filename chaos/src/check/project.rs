//! Projects the history onto volumes: derives each volume's register operations from the calls.

use std::collections::BTreeMap;

use uuid::Uuid;

use super::index::{History, Record, Write};
use super::linear::{Op, Register, RegisterAction};
use crate::history::{Call, Micros, OpId, Reply};

/// Number of keys from which a search response may be truncated (see the API error reference).
const MAX_SEARCH_RESULTS: usize = 200;

/// The operations on one volume.
#[derive(Debug)]
pub(crate) struct VolumeOps {
    pub(crate) id: Uuid,
    pub(crate) ops: Vec<Op>,
    /// Anomalies that no order of operations can explain.
    pub(crate) impossible: Vec<(OpId, String)>,
}

/// What a response shows about the writes of one volume.
#[derive(Default)]
struct Constraints {
    /// Groups of writes; at least one write of each group had taken effect.
    present: Vec<Vec<usize>>,
    /// Writes that had not taken effect.
    absent: Vec<usize>,
}

struct Builder<'h, 'a> {
    history: &'h History<'a>,
    volumes: BTreeMap<Uuid, VolumeOps>,
    devices: BTreeMap<Uuid, Vec<Uuid>>,
    /// Index of each write in its volume's operations; `None` if the write cannot have taken
    /// effect.
    op_indices: Vec<Option<usize>>,
    by_protector: BTreeMap<Uuid, Vec<usize>>,
    by_prefix: BTreeMap<String, Vec<Uuid>>,
    by_volume: BTreeMap<Uuid, Vec<usize>>,
}

/// Returns all volumes, each with its operations in invocation order.
pub(crate) fn volumes(history: &History<'_>) -> Vec<VolumeOps> {
    let mut builder = Builder {
        history,
        volumes: BTreeMap::new(),
        devices: BTreeMap::new(),
        op_indices: Vec::new(),
        by_protector: BTreeMap::new(),
        by_prefix: BTreeMap::new(),
        by_volume: BTreeMap::new(),
    };

    for (index, write) in history.writes.iter().enumerate() {
        builder.write(index, write);
    }
    for record in &history.calls {
        builder.record(record);
    }

    builder.volumes.into_values().map(sort_by_invocation).collect()
}

/// Returns the search prefix of a key ID: its first eight hex digits.
pub(crate) fn prefix(protector: Uuid) -> String {
    protector.simple().to_string().chars().take(8).collect()
}

impl Builder<'_, '_> {
    fn volume(&mut self, id: Uuid) -> &mut VolumeOps {
        let new = || VolumeOps { id, ops: Vec::new(), impossible: Vec::new() };
        self.volumes.entry(id).or_insert_with(new)
    }

    fn write(&mut self, index: usize, write: &Write<'_>) {
        self.by_protector.entry(write.protector).or_default().push(index);
        let protectors = self.by_prefix.entry(prefix(write.protector)).or_default();
        if !protectors.contains(&write.protector) {
            protectors.push(write.protector);
        }

        self.by_volume.entry(write.volume).or_default().push(index);
        let device = self.devices.entry(write.device).or_default();
        if !device.contains(&write.volume) {
            device.push(write.volume);
        }

        let volume = self.volume(write.volume);
        let mut op_index = None;
        if write.ack.is_some() || write.unknown {
            op_index = Some(volume.ops.len());
            let action =
                RegisterAction::Write { expected: write.expected, protector: write.protector };
            let last = write.calls.last().map_or(0, |call| call.op);
            let (id, end) = write.ack.map_or((last, None), |ack| (ack.op, Some(ack.at)));
            volume.ops.push(Op { id, call: write.first, end, action });
        }

        if let Some(ack) = write.ack.filter(|ack| ack.version != write.version()) {
            let problem = format!(
                "a receipt names version {} where version {} was due",
                ack.version,
                write.version()
            );
            volume.impossible.push((ack.op, problem));
        }

        for call in &write.calls {
            if let Some((end, "STALE_VERSION")) = call.refused() {
                let action =
                    RegisterAction::Stale { expected: write.expected, refused_write: op_index };
                volume.ops.push(Op { id: call.op, call: call.at, end: Some(end), action });
            }
        }

        self.op_indices.push(op_index);
    }

    fn record(&mut self, record: &Record<'_>) {
        match (record.call, record.ok(), record.refused()) {
            (Call::ReadDevice { device }, Some((end, Reply::Device { volumes, .. })), _) => {
                self.read(record, end, *device, volumes);
            }
            (Call::Disclose { protector, version, .. }, Some((end, reply)), _) => {
                self.disclosed(record, end, *protector, *version, reply);
            }
            (Call::Disclose { protector, version, .. }, _, Some((end, "UNKNOWN_KEY"))) => {
                let history = self.history;
                let indices = self.by_protector.get(protector).cloned().unwrap_or_default();
                let is_requested = |write: &Write<'_>| *version == 0 || write.version() == *version;
                let absent = indices
                    .into_iter()
                    .filter(|at| history.writes.get(*at).is_some_and(is_requested))
                    .collect();
                self.effects(record, end, Vec::new(), absent);
            }
            (Call::Find { query, .. }, Some((end, Reply::Find { keys, .. })), _) => {
                self.found(record, end, query, keys);
            }
            (Call::Find { query, .. }, _, Some((end, "UNKNOWN_VOLUME" | "UNKNOWN_DEVICE"))) => {
                let absent = self.matching_writes(query);
                self.effects(record, end, Vec::new(), absent);
            }
            (
                Call::Escrow { .. }
                | Call::Report { .. }
                | Call::ReadDeviceStale { .. }
                | Call::AuditHead
                | Call::AuditList
                | Call::LifeCycle { .. }
                | Call::Unlock { .. }
                | Call::ReadDevice { .. }
                | Call::Disclose { .. }
                | Call::Find { .. },
                ..,
            ) => {}
        }
    }

    fn read(
        &mut self,
        record: &Record<'_>,
        end: Micros,
        device: Uuid,
        answer: &[(Uuid, u32, Uuid)],
    ) {
        let answer: BTreeMap<_, _> =
            answer.iter().map(|(id, version, key)| (*id, (*version, *key))).collect();

        let ids = self.devices.get(&device).cloned().unwrap_or_default();
        for (id, (version, _)) in &answer {
            if *version > 0 && !ids.contains(id) {
                let problem =
                    format!("volume {id} has version {version}, but nothing was escrowed for it");
                self.volume(*id).impossible.push((record.op, problem));
            }
        }

        for id in ids {
            let current = answer.get(&id).filter(|(version, _)| *version > 0);
            let (version, protector) = current.copied().unwrap_or((0, Uuid::nil()));
            let action = RegisterAction::Read(Register { version, protector });
            let op = Op { id: record.op, call: record.at, end: Some(end), action };
            self.volume(id).ops.push(op);
        }
    }

    fn disclosed(
        &mut self,
        record: &Record<'_>,
        end: Micros,
        protector: Uuid,
        requested: u32,
        reply: &Reply,
    ) {
        let Reply::Disclose { key, version, repeated, .. } = reply else { return };

        let writes = self.by_protector.get(&protector).cloned().unwrap_or_default();
        let history = self.history;
        let writes: Vec<_> =
            writes.iter().filter_map(|at| Some((*at, history.writes.get(*at)?))).collect();

        let same = writes.iter().filter(|(_, write)| write.version() == *version);
        let matching: Vec<_> =
            same.filter(|(_, write)| write.key == key).map(|(at, _)| *at).collect();
        let is_wrong_version = requested != 0 && requested != *version;
        if matching.is_empty() || is_wrong_version {
            let problem = format!(
                "key id {protector}: disclosed version {version} is not one that was escrowed \
                 with this recovery key"
            );
            // Use the nil volume if nothing was escrowed under this key ID.
            let volume = writes.first().map_or(Uuid::nil(), |(_, write)| write.volume);
            self.volume(volume).impossible.push((record.op, problem));
        } else {
            let newer = writes.iter().filter(|(_, write)| write.version() > *version);
            // A retry returns the version that was the newest at the first attempt.
            let wants_newest = requested == 0 && !repeated;
            let absent = newer.map(|(at, _)| *at).filter(|_| wants_newest).collect();
            self.effects(record, end, vec![matching], absent);
        }
    }

    /// Returns the indices of the writes that a query matches.
    fn matching_writes(&self, query: &str) -> Vec<usize> {
        let parsed = query.strip_prefix("volume ").and_then(|ids| ids.split(' ').nth(1));
        if let Some(volume) = parsed.and_then(|id| id.parse::<Uuid>().ok()) {
            return self.by_volume.get(&volume).cloned().unwrap_or_default();
        }

        let protectors = match query.parse::<Uuid>() {
            Ok(protector) => vec![protector],
            Err(_) => self.by_prefix.get(query).cloned().unwrap_or_default(),
        };
        let writes = protectors.iter().filter_map(|protector| self.by_protector.get(protector));
        writes.flatten().copied().collect()
    }

    fn found(&mut self, record: &Record<'_>, end: Micros, query: &str, keys: &[(Uuid, u32)]) {
        let history = self.history;
        let queried = self.matching_writes(query);
        let queried: Vec<_> =
            queried.iter().filter_map(|at| Some((*at, history.writes.get(*at)?))).collect();

        let mut present = Vec::new();
        for key in keys {
            let matching =
                queried.iter().filter(|(_, write)| (write.protector, write.version()) == *key);
            let matching: Vec<_> = matching.map(|(at, _)| *at).collect();
            if matching.is_empty() {
                let problem =
                    format!("lists version {} of {}, which was never escrowed", key.1, key.0);
                let volume = queried.first().map_or(Uuid::nil(), |(_, write)| write.volume);
                self.volume(volume).impossible.push((record.op, problem));
            } else {
                present.push(matching);
            }
        }

        let is_complete = keys.len() < MAX_SEARCH_RESULTS;
        let lacking = queried.iter().filter(|(_, write)| {
            is_complete && !keys.contains(&(write.protector, write.version()))
        });
        let absent = lacking.map(|(at, _)| *at).collect();
        self.effects(record, end, present, absent);
    }

    /// Adds an operation to each volume that a response constrains. Constraints that follow from
    /// real time alone are omitted.
    fn effects(
        &mut self,
        record: &Record<'_>,
        end: Micros,
        present: Vec<Vec<usize>>,
        absent: Vec<usize>,
    ) {
        let history = self.history;
        let mut by_volume: BTreeMap<Uuid, Constraints> = BTreeMap::new();

        for group in present {
            let known = group.iter().filter_map(|at| history.writes.get(*at));
            let Some(first) = known.clone().next() else { continue };
            let mut acks = known.filter_map(|write| write.ack);
            if acks.any(|ack| ack.at < record.at) {
                continue;
            }

            let places = group.iter().filter_map(|at| *self.op_indices.get(*at)?).collect();
            by_volume.entry(first.volume).or_default().present.push(places);
        }

        for at in absent {
            let Some(write) = history.writes.get(at).filter(|write| write.first <= end) else {
                continue;
            };
            if let Some(Some(place)) = self.op_indices.get(at) {
                by_volume.entry(write.volume).or_default().absent.push(*place);
            }
        }

        for (id, Constraints { present, absent }) in by_volume {
            let action = RegisterAction::Effects { some: present, none: absent };
            let op = Op { id: record.op, call: record.at, end: Some(end), action };
            self.volume(id).ops.push(op);
        }
    }
}

/// Sorts the operations by invocation time, which keeps the search's bit sets compact.
fn sort_by_invocation(mut volume: VolumeOps) -> VolumeOps {
    let mut order: Vec<usize> = (0..volume.ops.len()).collect();
    order.sort_by_key(|at| volume.ops.get(*at).map(|op| op.call));

    let mut moved = vec![0; order.len()];
    for (new, old) in order.iter().enumerate() {
        if let Some(place) = moved.get_mut(*old) {
            *place = new;
        }
    }

    let renamed = |at: &mut usize| *at = moved.get(*at).copied().unwrap_or(*at);
    for op in &mut volume.ops {
        match &mut op.action {
            RegisterAction::Stale { refused_write, .. } => {
                refused_write.iter_mut().for_each(renamed)
            }
            RegisterAction::Effects { some, none } => {
                some.iter_mut().flatten().for_each(renamed);
                none.iter_mut().for_each(renamed);
            }
            RegisterAction::Write { .. } | RegisterAction::Read(_) => {}
        }
    }

    volume.ops.sort_by_key(|op| op.call);
    volume
}
