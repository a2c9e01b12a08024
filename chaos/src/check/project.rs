//! Projects the history onto volumes: derives each volume's register operations from the calls.

use std::collections::BTreeMap;

use uuid::Uuid;

use super::index::{History, Record, Refusal, Success, Write};
use super::linear::{Op, Register, RegisterAction};
use crate::history::{Call, Micros, OpId, Reply};

/// A search response with at least this many keys may be truncated (see the API error reference).
const MAX_SEARCH_RESULTS: usize = 200;

/// The version with which a disclosure requests the newest version of a key.
const NEWEST_VERSION: u32 = 0;

/// The operations on one volume.
#[derive(Debug)]
pub(crate) struct VolumeOps {
    pub(crate) id: Uuid,
    pub(crate) ops: Vec<Op>,
    /// Anomalies that no order of operations can explain.
    pub(crate) impossible: Vec<Anomaly>,
}

/// A response that is wrong in every order of operations.
#[derive(Debug)]
pub(crate) struct Anomaly {
    pub(crate) op: OpId,
    pub(crate) problem: String,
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
        builder.add_write(index, write);
    }
    for record in &history.calls {
        builder.add_call(record);
    }

    builder.volumes.into_values().map(sort_by_invocation).collect()
}

/// Returns the search prefix of a key ID: its first eight hex digits.
pub(crate) fn prefix(protector: Uuid) -> String {
    protector.simple().to_string().chars().take(8).collect()
}

impl Builder<'_, '_> {
    fn volume_entry(&mut self, id: Uuid) -> &mut VolumeOps {
        self.volumes.entry(id).or_insert_with(|| VolumeOps {
            id,
            ops: Vec::new(),
            impossible: Vec::new(),
        })
    }

    fn add_write(&mut self, index: usize, write: &Write<'_>) {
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

        let volume = self.volume_entry(write.volume);

        // A write whose calls were all refused cannot have taken effect, so it gets no operation.
        let mut op_index = None;
        if write.ack.is_some() || write.unknown {
            op_index = Some(volume.ops.len());
            let action =
                RegisterAction::Write { expected: write.expected, protector: write.protector };
            let last_op = write.calls.last().map_or(0, |call| call.op);
            let id = write.ack.map_or(last_op, |ack| ack.op);
            let end = write.ack.map(|ack| ack.at);
            volume.ops.push(Op { id, call: write.first, end, action });
        }

        if let Some(ack) = write.ack.filter(|ack| ack.version != write.version()) {
            let problem = format!(
                "a receipt names version {} where version {} was due",
                ack.version,
                write.version()
            );
            volume.impossible.push(Anomaly { op: ack.op, problem });
        }

        for call in &write.calls {
            if let Some(Refusal { at: end, reason: "STALE_VERSION" }) = call.refused() {
                let action =
                    RegisterAction::Stale { expected: write.expected, refused_write: op_index };
                volume.ops.push(Op { id: call.op, call: call.at, end: Some(end), action });
            }
        }

        self.op_indices.push(op_index);
    }

    fn add_call(&mut self, record: &Record<'_>) {
        if let Some(success) = record.ok() {
            self.add_success(record, success);
        } else if let Some(refusal) = record.refused() {
            self.add_refusal(record, refusal);
        }
    }

    fn add_success(&mut self, record: &Record<'_>, success: Success<'_>) {
        match (record.call, success.reply) {
            (Call::ReadDevice { device }, Reply::Device { volumes, .. }) => {
                self.add_read(record, success.at, *device, volumes);
            }
            (Call::Disclose { protector, version, .. }, reply) => {
                self.add_disclosure(record, success.at, *protector, *version, reply);
            }
            (Call::Find { query, .. }, Reply::Find { keys, .. }) => {
                self.add_search(record, success.at, query, keys);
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
                | Call::Find { .. },
                _,
            ) => {}
        }
    }

    fn add_refusal(&mut self, record: &Record<'_>, refusal: Refusal<'_>) {
        let absent = match (record.call, refusal.reason) {
            (Call::Disclose { protector, version, .. }, "UNKNOWN_KEY") => {
                let mut indices = self.by_protector.get(protector).cloned().unwrap_or_default();
                indices.retain(|index| {
                    self.history.writes.get(*index).is_some_and(|write| {
                        *version == NEWEST_VERSION || write.version() == *version
                    })
                });
                indices
            }
            (Call::Find { query, .. }, "UNKNOWN_VOLUME" | "UNKNOWN_DEVICE") => {
                self.matching_writes(query)
            }
            _ => return,
        };

        self.add_effects(record, refusal.at, Vec::new(), absent);
    }

    fn add_read(
        &mut self,
        record: &Record<'_>,
        end: Micros,
        device: Uuid,
        answer: &[(Uuid, u32, Uuid)],
    ) {
        let registers: BTreeMap<Uuid, Register> = answer
            .iter()
            .map(|&(id, version, protector)| (id, Register { version, protector }))
            .collect();

        let ids = self.devices.get(&device).cloned().unwrap_or_default();
        for (id, Register { version, .. }) in &registers {
            if *version > 0 && !ids.contains(id) {
                let problem =
                    format!("volume {id} has version {version}, but nothing was escrowed for it");
                self.volume_entry(*id).impossible.push(Anomaly { op: record.op, problem });
            }
        }

        for id in ids {
            let register = registers
                .get(&id)
                .copied()
                .filter(|register| register.version > 0)
                .unwrap_or(Register::EMPTY);
            let action = RegisterAction::Read(register);
            let op = Op { id: record.op, call: record.at, end: Some(end), action };
            self.volume_entry(id).ops.push(op);
        }
    }

    fn add_disclosure(
        &mut self,
        record: &Record<'_>,
        end: Micros,
        protector: Uuid,
        requested: u32,
        reply: &Reply,
    ) {
        let Reply::Disclose { key, version, repeated, .. } = reply else { return };

        let indices = self.by_protector.get(&protector).cloned().unwrap_or_default();
        let history = self.history;
        let writes: Vec<_> = indices
            .iter()
            .filter_map(|index| Some((*index, history.writes.get(*index)?)))
            .collect();

        let matching: Vec<_> = writes
            .iter()
            .filter(|(_, write)| write.version() == *version && write.key == key)
            .map(|(index, _)| *index)
            .collect();
        let is_wrong_version = requested != NEWEST_VERSION && requested != *version;
        if matching.is_empty() || is_wrong_version {
            let problem = format!(
                "key id {protector}: disclosed version {version} is not one that was escrowed \
                 with this recovery key"
            );
            // Use the nil volume if nothing was escrowed under this key ID.
            let volume = writes.first().map_or(Uuid::nil(), |(_, write)| write.volume);
            self.volume_entry(volume).impossible.push(Anomaly { op: record.op, problem });
        } else {
            // If the newest version was requested, no later version had been written yet. This does
            // not hold for a retry, which returns the version that was the newest at the first
            // attempt.
            let wants_newest = requested == NEWEST_VERSION && !repeated;
            let absent = if wants_newest {
                writes
                    .iter()
                    .filter(|(_, write)| write.version() > *version)
                    .map(|(index, _)| *index)
                    .collect()
            } else {
                Vec::new()
            };
            self.add_effects(record, end, vec![matching], absent);
        }
    }

    /// Returns the indices of the writes that a query matches.
    fn matching_writes(&self, query: &str) -> Vec<usize> {
        let volume = query
            .strip_prefix("volume ")
            .and_then(|ids| ids.split(' ').nth(1))
            .and_then(|id| id.parse::<Uuid>().ok());
        if let Some(volume) = volume {
            return self.by_volume.get(&volume).cloned().unwrap_or_default();
        }

        let protectors = match query.parse::<Uuid>() {
            Ok(protector) => vec![protector],
            Err(_) => self.by_prefix.get(query).cloned().unwrap_or_default(),
        };
        protectors
            .iter()
            .filter_map(|protector| self.by_protector.get(protector))
            .flatten()
            .copied()
            .collect()
    }

    fn add_search(&mut self, record: &Record<'_>, end: Micros, query: &str, keys: &[(Uuid, u32)]) {
        let history = self.history;
        let writes: Vec<_> = self
            .matching_writes(query)
            .into_iter()
            .filter_map(|index| Some((index, history.writes.get(index)?)))
            .collect();

        let mut present = Vec::new();
        for &(protector, version) in keys {
            let matching: Vec<_> = writes
                .iter()
                .filter(|(_, write)| write.protector == protector && write.version() == version)
                .map(|(index, _)| *index)
                .collect();
            if matching.is_empty() {
                let problem =
                    format!("lists version {version} of {protector}, which was never escrowed");
                let volume = writes.first().map_or(Uuid::nil(), |(_, write)| write.volume);
                self.volume_entry(volume).impossible.push(Anomaly { op: record.op, problem });
            } else {
                present.push(matching);
            }
        }

        // A truncated response does not show that the unlisted writes had not taken effect.
        let is_complete = keys.len() < MAX_SEARCH_RESULTS;
        let absent = if is_complete {
            writes
                .iter()
                .filter(|(_, write)| !keys.contains(&(write.protector, write.version())))
                .map(|(index, _)| *index)
                .collect()
        } else {
            Vec::new()
        };
        self.add_effects(record, end, present, absent);
    }

    /// Adds an operation to each volume that a response constrains. Constraints that follow from
    /// real time alone are omitted.
    fn add_effects(
        &mut self,
        record: &Record<'_>,
        end: Micros,
        present: Vec<Vec<usize>>,
        absent: Vec<usize>,
    ) {
        let history = self.history;
        let mut by_volume: BTreeMap<Uuid, Constraints> = BTreeMap::new();

        for group in present {
            let writes = group.iter().filter_map(|index| history.writes.get(*index));
            let Some(first) = writes.clone().next() else { continue };

            // A write that was acknowledged before this call began precedes the call in every
            // order.
            if writes.filter_map(|write| write.ack).any(|ack| ack.at < record.at) {
                continue;
            }

            let places = group.iter().filter_map(|index| *self.op_indices.get(*index)?).collect();
            by_volume.entry(first.volume).or_default().present.push(places);
        }

        for index in absent {
            // A write that was first invoked after this call ended follows the call in every order.
            let Some(write) = history.writes.get(index).filter(|write| write.first <= end) else {
                continue;
            };
            if let Some(Some(place)) = self.op_indices.get(index) {
                by_volume.entry(write.volume).or_default().absent.push(*place);
            }
        }

        for (id, Constraints { present, absent }) in by_volume {
            let action = RegisterAction::Effects { some: present, none: absent };
            let op = Op { id: record.op, call: record.at, end: Some(end), action };
            self.volume_entry(id).ops.push(op);
        }
    }
}

/// Sorts the operations by invocation time, which keeps the search's bit sets compact.
fn sort_by_invocation(mut volume: VolumeOps) -> VolumeOps {
    // Actions refer to writes by index, so these indices must be renumbered. Both sorts in this
    // function are stable and use the same key, so they produce the same order.
    let mut order: Vec<usize> = (0..volume.ops.len()).collect();
    order.sort_by_key(|index| volume.ops.get(*index).map(|op| op.call));

    let mut new_indices = vec![0; order.len()];
    for (new, old) in order.iter().enumerate() {
        if let Some(place) = new_indices.get_mut(*old) {
            *place = new;
        }
    }

    // The fallback is unreachable, because `new_indices` has an entry for every operation.
    let renumber = |index: &mut usize| *index = new_indices.get(*index).copied().unwrap_or(*index);
    for op in &mut volume.ops {
        match &mut op.action {
            RegisterAction::Stale { refused_write, .. } => {
                if let Some(index) = refused_write {
                    renumber(index);
                }
            }
            RegisterAction::Effects { some, none } => {
                some.iter_mut().flatten().for_each(renumber);
                none.iter_mut().for_each(renumber);
            }
            RegisterAction::Write { .. } | RegisterAction::Read(_) => {}
        }
    }

    volume.ops.sort_by_key(|op| op.call);
    volume
}
