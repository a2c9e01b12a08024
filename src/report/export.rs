//! Exports the data behind the reports as tables for other programs. Table and column names are
//! stable (docs/reference/reports.md).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_core::domain::{
    AuditRecord, ClusterId, CompliancePolicy, ComplianceStatus, DAY_MS, DeviceId, DevicePolicy,
    GroupName, ReasonCodes, Timestamp, UserDomains,
};
use holdfast_core::report::Cell;

use super::exempt_devices::ExemptDevices;
use super::exemptions::Exemptions;
use super::kinds::{cipher, encryption, kind};
use holdfast_state::query::{DeviceEvaluation, ExportedKey, ExportedRecord, parsed_policy};
use holdfast_state::{DayTotal, Device, ExemptionRecord, PolicyVersion, Store, StoreError, Volume};

macro_rules! export_tables {
    ($(
        $(#[$doc:meta])* $table:ident: $name:literal { $($column:ident: $type:ident),+ $(,)? }
    )+) => {
        /// One of the tables in the export of report data, such as devices, volumes or the audit
        /// log.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum ExportTable { $($(#[$doc])* $table),+ }

        impl ExportTable {
            /// All tables of the report data export.
            pub const ALL: &[Self] = &[$(Self::$table),+];

            /// Returns the stable name of the export table.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$table => $name),+ }
            }

            /// Returns the column names, each with whether the column is numeric.
            pub const fn columns(self) -> &'static [(&'static str, bool)] {
                match self {
                    $(Self::$table => &[$((stringify!($column), export_tables!($type))),+]),+
                }
            }
        }
    };
    (text) => { false };
    (number) => { true };
}

export_tables! {
    /// Metadata about the export, in a single line.
    Export: "export" {
        generated_at: text, cluster_id: text, log_index: number, policy_version: number,
        stale_seconds: number,
    }
    /// The export table of devices, with their attributes and compliance status.
    Devices: "devices" {
        device_id: text, computer: text, operating_system: text, manufacturer: text, model: text,
        serial_number: text, portable: number, tpm: number, status: text, exemption: text,
        groups: text, first_seen: text, last_contact: text,
    }
    /// The reasons for the compliance status of devices, as codes.
    Reasons: "reasons" { device_id: text, code: number, reason: text }
    /// The users of each device.
    Users: "users" { device_id: text, user: text }
    /// The volumes of each device.
    Volumes: "volumes" {
        device_id: text, volume_id: text, present: number, drive: text, kind: text,
        encryption: text, protection_on: number, cipher: text, protectors: text, reported_at: text,
        key_id: text, key_version: number, rotation_due: number, verified_at: text,
        key_status: text, failure_code: text, failure: text,
    }
    /// Recovery passwords that devices report, whether or not their keys are escrowed.
    ReportedKeys: "reported_keys" { device_id: text, volume_id: text, key_id: text }
    /// The export table of stored recovery keys' metadata, including old versions.
    Keys: "recovery_keys" {
        key_id: text, version: number, device_id: text, volume_id: text, kind: text, epoch: number,
        escrowed_at: text, disclosed_at: text, imported_by: text,
    }
    /// The export table of audit log records.
    Audit: "audit" {
        sequence: number, time: text, actor: text, action: text, outcome: text, count: number,
        device_id: text, volume_id: text, key_id: text, reason: text, reason_text: text, user: text,
        ticket: text, details: text, address: text, computer: text, erased: text,
    }
    /// The export table of exemptions from the compliance policy.
    Exemptions: "exemptions" {
        user: text, state: text, until: text, decided_by: text, decided_at: text, reason: text,
        only_on_device: text, volume_id: text,
    }
    /// The export table of daily totals: the number of devices in each compliance status.
    Days: "days" {
        day: text, compliant: number, non_compliant: number, no_recovery_key: number,
        exempt: number, temporarily_exempt: number,
        not_enforced: number, unknown: number, policy_version: number, log_index: number,
    }
}

/// One line of an export table.
pub type ExportLine = (ExportTable, Vec<Cell>);

/// The exporter, which holds the policy, exemptions and groups that must be loaded before the first
/// device can be evaluated.
#[derive(Debug)]
pub struct Exporter {
    now: Timestamp,
    policy: Option<PolicyVersion>,
    exemptions: Exemptions,
    exempt_devices: ExemptDevices,
    /// Each distinct set of groups that a device is in, with its effective policy.
    sets: Vec<(BTreeSet<GroupName>, DevicePolicy)>,
    set_of: BTreeMap<DeviceId, usize>,
}

impl Exporter {
    /// Creates an exporter that evaluates compliance as of `now`, and matches user names by
    /// `domains`.
    pub fn new(now: Timestamp, domains: UserDomains) -> Self {
        Self {
            now,
            policy: None,
            exemptions: Exemptions::new(domains),
            exempt_devices: ExemptDevices::default(),
            sets: vec![Default::default()],
            set_of: BTreeMap::new(),
        }
    }

    /// Loads a groups, policy, exemption or daily total record, which must happen before devices
    /// are exported. Returns the record's own export line, if it has one.
    pub fn load(&mut self, record: ExportedRecord) -> Option<ExportLine> {
        match record {
            ExportedRecord::Groups(device, names) if !names.is_empty() => {
                let before = self.set_of.get(&device).and_then(|number| self.sets.get(*number));
                let combined = before.into_iter().flat_map(|(names, _)| names.clone()).chain(names);
                let combined: BTreeSet<_> = combined.collect();

                let number = match self.sets.iter().position(|(names, _)| *names == combined) {
                    Some(number) => number,
                    None => {
                        self.sets.push((combined, DevicePolicy::default()));
                        self.sets.len() - 1
                    }
                };
                self.set_of.insert(device, number);
                None
            }
            // Policies arrive in version order, so the last one is in force.
            ExportedRecord::Policy(version) => {
                self.policy = Some(version);
                None
            }
            ExportedRecord::Exemption(record) => {
                let line = exemption(&record);
                self.exempt_devices.add(&record);
                self.exemptions.add(record);
                Some((ExportTable::Exemptions, line))
            }
            ExportedRecord::Total(total) => Some((ExportTable::Days, day(&total))),
            ExportedRecord::Groups(..)
            | ExportedRecord::Device(_)
            | ExportedRecord::Key(_)
            | ExportedRecord::Audit(_) => None,
        }
    }

    /// Returns the export's metadata line. Call it after all records have been passed to
    /// [`Exporter::load`].
    pub fn begin(
        &mut self,
        cluster: ClusterId,
        index: u64,
        age: Duration,
    ) -> Result<ExportLine, StoreError> {
        let policy = self.policy.as_ref().map(parsed_policy).transpose()?;
        let policy = policy.unwrap_or_else(CompliancePolicy::built_in);
        for (names, effective) in &mut self.sets {
            *effective = policy.for_groups(names);
        }

        let line = vec![
            self.now.into(),
            cluster.to_string().into(),
            index.into(),
            self.policy.as_ref().map_or(0, |policy| policy.version).into(),
            // A server that has had no contact with a quorum since it started does not know how
            // stale it is.
            if age == Duration::MAX { "".into() } else { age.as_secs().into() },
        ];
        Ok((ExportTable::Export, line))
    }

    /// Returns the export lines for a device, key or audit record, and none for any other record.
    /// `store` is read only for the keys of volumes that their device has not verified.
    pub fn lines(
        &self,
        store: &impl Store,
        record: &ExportedRecord,
    ) -> Result<Vec<ExportLine>, StoreError> {
        Ok(match record {
            ExportedRecord::Device(device) if device.id == DeviceId::SETUP_CHECK => Vec::new(),
            ExportedRecord::Device(device) => self.device(store, device)?,
            ExportedRecord::Key(exported) => vec![(ExportTable::Keys, key(exported))],
            ExportedRecord::Audit(record) => vec![(ExportTable::Audit, audit(record))],
            ExportedRecord::Groups(..)
            | ExportedRecord::Policy(_)
            | ExportedRecord::Exemption(_)
            | ExportedRecord::Total(_) => Vec::new(),
        })
    }

    fn device(&self, store: &impl Store, device: &Device) -> Result<Vec<ExportLine>, StoreError> {
        let set = self.set_of.get(&device.id).and_then(|number| self.sets.get(*number));
        let Some((groups, policy)) = set.or(self.sets.first()) else { return Ok(Vec::new()) };

        let users: Vec<_> = device.users.iter().map(ToString::to_string).collect();
        let main_users = users.iter().take(device.main_users().len()).map(String::as_str);
        let exemption = self.exemptions.for_device(device.id, main_users, self.now);
        let none = Default::default();
        let device_exemptions = self.exempt_devices.get(device.id).unwrap_or(&none);
        let judged =
            DeviceEvaluation::of(store, device, policy, exemption, device_exemptions, self.now)?;

        let groups: Vec<_> = groups.iter().map(ToString::to_string).collect();
        let counted_apart = device.state().report_status();
        let id = || Cell::from(device.id.to_string());
        let mut lines = vec![(
            ExportTable::Devices,
            vec![
                id(),
                device.host_name.to_string().into(),
                device.operating_system.to_string().into(),
                device.manufacturer.to_string().into(),
                device.model.to_string().into(),
                device.serial_number.to_string().into(),
                flag(device.is_portable),
                flag(device.has_tpm),
                counted_apart.unwrap_or(judged.verdict.status.as_str()).into(),
                super::kinds::exemption(judged.exemption).into(),
                groups.join(" ").into(),
                device.first_seen.into(),
                device.last_contact.into(),
            ],
        )];

        let codes = judged.verdict.codes.iter().filter(|_| counted_apart.is_none());
        lines.extend(codes.map(|code| {
            let text = ReasonCodes::from_iter([code]).to_string();
            (ExportTable::Reasons, vec![id(), u64::from(code).into(), text.into()])
        }));
        lines.extend(users.into_iter().map(|user| (ExportTable::Users, vec![id(), user.into()])));

        for device_volume in &device.volumes {
            lines.push((ExportTable::Volumes, volume(id(), device_volume)));
            let reported =
                device_volume.compliance.iter().flat_map(|(report, _)| &report.recovery_keys);
            lines.extend(reported.map(|key| {
                let cells = vec![id(), device_volume.id.to_string().into(), key.to_string().into()];
                (ExportTable::ReportedKeys, cells)
            }));
        }

        Ok(lines)
    }
}

/// Returns an export cell for a boolean: 1 or 0, or empty if the value is unknown.
fn flag(known: Option<bool>) -> Cell {
    known.map_or_else(|| "".into(), |value| u64::from(value).into())
}

fn maybe(value: Option<impl ToString>) -> Cell {
    value.map(|value| value.to_string()).unwrap_or_default().into()
}

fn volume(device: Cell, volume: &Volume) -> Vec<Cell> {
    let mut cells = vec![device, volume.id.to_string().into(), u64::from(!volume.gone).into()];
    let report = volume.compliance.as_ref().map(|(report, _)| report);
    cells.extend([
        maybe(report.map(|report| &report.mount_point)),
        kind(volume.kind).into(),
        report.map_or("", |report| encryption(report.encryption)).into(),
        flag(report.map(|report| report.protection_on)),
        report.map_or("", cipher).into(),
    ]);

    let methods = volume.unlock_methods().into_iter();
    let methods: Vec<_> = methods.map(|method| method.phrase()).collect();
    let verified = report.and_then(|report| report.verified_key);
    let failure = report.and_then(|report| report.failure.as_ref());
    cells.extend([
        methods.join(", ").into(),
        volume.compliance.as_ref().map(|(_, at)| *at).unwrap_or_default().into(),
        maybe(volume.key.map(|key| key.protector)),
        volume.key.map_or_else(|| "".into(), |key| u64::from(key.version.get()).into()),
        u64::from(volume.rotation_due).into(),
        verified.map(|verified| verified.at).unwrap_or_default().into(),
        volume.key_status().map_or("", |status| status.as_str()).into(),
        maybe(failure.map(|failure| failure.code_text())),
        maybe(failure.map(|failure| &failure.text)),
    ]);
    cells
}

fn key(key: &ExportedKey) -> Vec<Cell> {
    vec![
        key.protector.to_string().into(),
        u64::from(key.version.get()).into(),
        key.device.to_string().into(),
        key.volume.to_string().into(),
        key.kind.phrase().into(),
        u64::from(key.epoch.get()).into(),
        key.escrowed_at.into(),
        key.disclosed_at.unwrap_or_default().into(),
        maybe(key.imported_by.as_ref()),
    ]
}

fn audit(record: &AuditRecord) -> Vec<Cell> {
    vec![
        record.sequence.into(),
        record.time.into(),
        maybe(record.actor.as_ref()),
        record.action.as_str().into(),
        record.outcome.as_str().into(),
        record.count.into(),
        maybe(record.device),
        maybe(record.volume),
        maybe(record.protector),
        record.reason.as_ref().map_or("", |reason| reason.code()).into(),
        record.reason.as_ref().map_or("", |reason| reason.text()).into(),
        record.user.as_ref().map(ToString::to_string).unwrap_or_default().into(),
        record.ticket.to_string().into(),
        record.details.to_json().into(),
        maybe(record.address),
        record.host_name.to_string().into(),
        match (record.caller.is_erased(), record.subject.is_erased()) {
            (false, false) => "",
            (true, false) => "caller",
            (false, true) => "subject",
            (true, true) => "caller and subject",
        }
        .into(),
    ]
}

fn exemption(record: &ExemptionRecord) -> Vec<Cell> {
    vec![
        maybe(record.subject.user()),
        record.state.as_str().into(),
        record.until.into(),
        record.by.to_string().into(),
        record.at.into(),
        record.reason.to_string().into(),
        maybe(record.scope()),
        maybe(record.subject.volume()),
    ]
}

fn day(total: &DayTotal) -> Vec<Cell> {
    let at = Timestamp::from_millis(u64::from(total.day).saturating_mul(DAY_MS));
    let counts = total.counts.iter().take(ComplianceStatus::ALL.len()).map(|count| (*count).into());
    let read = [total.policy_version.into(), total.index.into()];
    std::iter::once(at.into()).chain(counts).chain(read).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_documentation_has_every_table_and_column() {
        let documentation = include_str!("../../docs/reference/reports.md");
        for table in ExportTable::ALL {
            let columns = table.columns().iter().map(|(name, _)| format!("`{name}`"));
            let columns = columns.collect::<Vec<_>>().join(", ");

            // A report may have the name of a table.
            let start = format!("| `{}` |", table.name());
            let end = format!("| {columns} |");
            let is_row = |line: &str| line.starts_with(&start) && line.ends_with(&end);
            assert!(documentation.lines().any(is_row), "{columns}");
        }
    }
}
