//! The model of searches by term, and of id conflicts. It scans all devices instead of an index.

use holdfast_core::domain::*;

use super::{Model, ModelDevice};
use crate::records::record_run;
use crate::*;

/// The roles that may search for keys.
const DESK: [Role; 2] = [Role::HelpDesk, Role::AdvancedHelpDesk];

fn is_volume(term: &SearchTerm, volume: VolumeId) -> bool {
    volume.to_string().starts_with(term.as_str())
}

impl ModelDevice {
    pub(super) fn rename(&mut self, host_name: String) {
        let previous = std::mem::replace(&mut self.host_name, host_name);
        self.former_host_names.insert(0, previous);
        self.former_host_names.retain(|name| !name.is_empty() && *name != self.host_name);
    }

    /// Returns the audit action that a report of this run causes, if any.
    pub(super) fn track_run(&mut self, run: Option<u64>, now: u64) -> Option<&'static str> {
        if run.is_some_and(|run| record_run(&mut self.runs, run, Timestamp::from_millis(now))) {
            return self.id_conflict_at.replace(now).is_none().then_some("id-conflict");
        }

        self.id_conflict_at.take_if(|at| now >= *at + 7 * DAY_MS).map(|_| "id-conflict-end")
    }

    fn matched_by(&self, id: DeviceId, term: &SearchTerm) -> Option<MatchKind> {
        let is_name = |name: &String| host_name_matches(name, term.as_str());
        let has_volume = self.volumes.keys().any(|id| is_volume(term, *id));
        // These ids count as firmware UUIDs, and equal the ids of volumes.
        let rest_of_id = id.to_string().strip_prefix(term.as_str()).map(str::len);
        // The nil UUID is a placeholder.
        let rest_of_id = rest_of_id.filter(|_| !id.uuid().is_nil());

        let kinds = [
            (MatchKind::HostName, is_name(&self.host_name)),
            (MatchKind::SerialNumber, self.serial_number == term.as_str()),
            (MatchKind::FirmwareUuid, rest_of_id.is_some_and(|rest| rest == 0 || has_volume)),
            (MatchKind::VolumeId, has_volume),
            (MatchKind::FormerHostName, self.former_host_names.iter().any(is_name)),
        ];
        kinds.into_iter().find(|(_, matches)| *matches).map(|(kind, _)| kind)
    }
}

impl Model {
    /// Returns the devices that match a term, and appends their keys to `keys`.
    pub(super) fn search(
        &self,
        command: &Command,
        query: &FindQuery,
        keys: &mut Vec<KeySummary>,
    ) -> Vec<DeviceMatch> {
        let FindQuery::Term(term) = query else { return Vec::new() };

        let visible =
            self.devices.iter().filter(|(id, _)| self.covers_device(command, &DESK, **id));
        let matches = visible.filter_map(|(id, device)| {
            Some(DeviceMatch {
                device: *id,
                host_name: Text::name("host_name", device.host_name.clone()).unwrap(),
                kind: device.matched_by(*id, term)?,
                first_seen: Timestamp::from_millis(device.first_seen),
                last_contact: Timestamp::from_millis(device.last_contact),
            })
        });

        let mut matches: Vec<_> = matches.collect();
        matches.sort_by_key(|matched| {
            (matched.kind == MatchKind::FormerHostName, std::cmp::Reverse(matched.first_seen))
        });

        for matched in &matches {
            let device_keys = self.keys.iter().filter(|key| {
                key.escrow.device == matched.device
                    && (matched.kind != MatchKind::VolumeId || is_volume(term, key.escrow.volume))
                    && self.covers_key(command, &DESK, key)
            });

            let mut device_keys: Vec<_> = device_keys.map(|key| self.summary(key)).collect();
            device_keys.sort_by_key(|key| (key.protector, std::cmp::Reverse(key.version)));
            device_keys.retain(|key| !keys.contains(key));
            device_keys.sort_by_key(|key| (key.volume_gone, !key.status.is_current()));
            keys.extend(device_keys);
        }

        matches
    }
}
