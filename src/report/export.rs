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
    sets: Vec<GroupSet>,
    set_of: BTreeMap<DeviceId, usize>,
}

/// A distinct set of device groups, with its effective compliance policy.
#[derive(Debug, Default)]
struct GroupSet {
    names: BTreeSet<GroupName>,
    policy: DevicePolicy,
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
            sets: vec![GroupSet::default()],
            set_of: BTreeMap::new(),
        }
    }

    /// Loads a groups, policy, exemption or daily total record, which must happen before devices
    /// are exported. Returns the record's own export line, if it has one.
    pub fn load(&mut self, record: ExportedRecord) -> Option<ExportLine> {
        match record {
            ExportedRecord::Groups(device, names) if !names.is_empty() => {
                let mut all_names =
                    self.group_set(device).map(|set| set.names.clone()).unwrap_or_default();
                all_names.extend(names);

                let number = match self.sets.iter().position(|set| set.names == all_names) {
                    Some(number) => number,
                    None => {
                        self.sets
                            .push(GroupSet { names: all_names, policy: DevicePolicy::default() });
                        self.sets.len() - 1
                    }
                };
                self.set_of.insert(device, number);
                None
            }
            // Policies arrive in version order, so the policy that is loaded last is the one in
            // force.
            ExportedRecord::Policy(version) => {
                self.policy = Some(version);
                None
            }
            ExportedRecord::Exemption(record) => {
                let line = exemption_cells(&record);
                self.exempt_devices.add(&record);
                self.exemptions.add(record);
                Some((ExportTable::Exemptions, line))
            }
            ExportedRecord::Total(total) => Some((ExportTable::Days, day_cells(&total))),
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
        let policy = match &self.policy {
            Some(version) => parsed_policy(version)?,
            None => CompliancePolicy::built_in(),
        };
        for set in &mut self.sets {
            set.policy = policy.for_groups(&set.names);
        }

        let line = vec![
            self.now.into(),
            cluster.to_string().into(),
            index.into(),
            self.policy.as_ref().map_or(0, |policy| policy.version).into(),
            // `Duration::MAX` means that the server has had no contact with a quorum since it
            // started. It does not know how stale its data is, so the cell is left empty.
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
            ExportedRecord::Device(device) => self.device_lines(store, device)?,
            ExportedRecord::Key(key) => vec![(ExportTable::Keys, key_cells(key))],
            ExportedRecord::Audit(record) => vec![(ExportTable::Audit, audit_cells(record))],
            ExportedRecord::Groups(..)
            | ExportedRecord::Policy(_)
            | ExportedRecord::Exemption(_)
            | ExportedRecord::Total(_) => Vec::new(),
        })
    }

    /// Returns the set of groups of a device, or `None` if no groups were loaded for it.
    fn group_set(&self, device: DeviceId) -> Option<&GroupSet> {
        self.sets.get(*self.set_of.get(&device)?)
    }

    fn device_lines(
        &self,
        store: &impl Store,
        device: &Device,
    ) -> Result<Vec<ExportLine>, StoreError> {
        // A device without groups uses the first set, which is the empty set.
        let Some(set) = self.group_set(device.id).or(self.sets.first()) else {
            return Ok(Vec::new());
        };

        let users: Vec<_> = device.users.iter().map(ToString::to_string).collect();
        let main_users = users.iter().take(device.main_users().len()).map(String::as_str);
        let exemption = self.exemptions.for_device(device.id, main_users, self.now);
        let none = Default::default();
        let device_exemptions = self.exempt_devices.get(device.id).unwrap_or(&none);
        let evaluation = DeviceEvaluation::of(
            store,
            device,
            &set.policy,
            exemption,
            device_exemptions,
            self.now,
        )?;

        let groups: Vec<_> = set.names.iter().map(ToString::to_string).collect();
        let state_status = device.state().report_status();
        let device_id_cell = || Cell::from(device.id.to_string());
        let mut lines = vec![(
            ExportTable::Devices,
            vec![
                device_id_cell(),
                device.host_name.to_string().into(),
                device.operating_system.to_string().into(),
                device.manufacturer.to_string().into(),
                device.model.to_string().into(),
                device.serial_number.to_string().into(),
                flag_cell(device.is_portable),
                flag_cell(device.has_tpm),
                state_status.unwrap_or(evaluation.verdict.status.as_str()).into(),
                super::kinds::exemption(evaluation.exemption).into(),
                groups.join(" ").into(),
                device.first_seen.into(),
                device.last_contact.into(),
            ],
        )];

        if state_status.is_none() {
            for code in evaluation.verdict.codes.iter() {
                let text = ReasonCodes::from_iter([code]).to_string();
                lines.push((
                    ExportTable::Reasons,
                    vec![device_id_cell(), u64::from(code).into(), text.into()],
                ));
            }
        }
        lines.extend(
            users.into_iter().map(|user| (ExportTable::Users, vec![device_id_cell(), user.into()])),
        );

        for volume in &device.volumes {
            lines.push((ExportTable::Volumes, volume_cells(device_id_cell(), volume)));
            let Some((report, _)) = &volume.compliance else { continue };
            for key in &report.recovery_keys {
                let cells =
                    vec![device_id_cell(), volume.id.to_string().into(), key.to_string().into()];
                lines.push((ExportTable::ReportedKeys, cells));
            }
        }

        Ok(lines)
    }
}

/// Returns an export cell for a boolean: 1 or 0, or empty if the value is unknown.
fn flag_cell(value: Option<bool>) -> Cell {
    value.map_or_else(|| "".into(), |value| u64::from(value).into())
}

fn optional_cell(value: Option<impl ToString>) -> Cell {
    value.map(|value| value.to_string()).unwrap_or_default().into()
}

fn volume_cells(device: Cell, volume: &Volume) -> Vec<Cell> {
    let mut cells = vec![device, volume.id.to_string().into(), u64::from(!volume.gone).into()];
    let report = volume.compliance.as_ref().map(|(report, _)| report);
    cells.extend([
        optional_cell(report.map(|report| &report.mount_point)),
        kind(volume.kind).into(),
        report.map_or("", |report| encryption(report.encryption)).into(),
        flag_cell(report.map(|report| report.protection_on)),
        report.map_or("", cipher).into(),
    ]);

    let methods: Vec<_> =
        volume.unlock_methods().into_iter().map(|method| method.phrase()).collect();
    let verified_key = report.and_then(|report| report.verified_key);
    let failure = report.and_then(|report| report.failure.as_ref());
    cells.extend([
        methods.join(", ").into(),
        volume.compliance.as_ref().map(|(_, at)| *at).unwrap_or_default().into(),
        optional_cell(volume.key.map(|key| key.protector)),
        volume.key.map_or_else(|| "".into(), |key| u64::from(key.version.get()).into()),
        u64::from(volume.rotation_due).into(),
        verified_key.map(|verified_key| verified_key.at).unwrap_or_default().into(),
        volume.key_status().map_or("", |status| status.as_str()).into(),
        optional_cell(failure.map(|failure| failure.code_text())),
        optional_cell(failure.map(|failure| &failure.text)),
    ]);
    cells
}

fn key_cells(key: &ExportedKey) -> Vec<Cell> {
    vec![
        key.protector.to_string().into(),
        u64::from(key.version.get()).into(),
        key.device.to_string().into(),
        key.volume.to_string().into(),
        key.kind.phrase().into(),
        u64::from(key.epoch.get()).into(),
        key.escrowed_at.into(),
        key.disclosed_at.unwrap_or_default().into(),
        optional_cell(key.imported_by.as_ref()),
    ]
}

fn audit_cells(record: &AuditRecord) -> Vec<Cell> {
    vec![
        record.sequence.into(),
        record.time.into(),
        optional_cell(record.actor.as_ref()),
        record.action.as_str().into(),
        record.outcome.as_str().into(),
        record.count.into(),
        optional_cell(record.device),
        optional_cell(record.volume),
        optional_cell(record.protector),
        record.reason.as_ref().map_or("", |reason| reason.code()).into(),
        record.reason.as_ref().map_or("", |reason| reason.text()).into(),
        record.user.as_ref().map(ToString::to_string).unwrap_or_default().into(),
        record.ticket.to_string().into(),
        record.details.to_json().into(),
        optional_cell(record.address),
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

fn exemption_cells(record: &ExemptionRecord) -> Vec<Cell> {
    vec![
        optional_cell(record.subject.user()),
        record.state.as_str().into(),
        record.until.into(),
        record.by.to_string().into(),
        record.at.into(),
        record.reason.to_string().into(),
        optional_cell(record.scope()),
        optional_cell(record.subject.volume()),
    ]
}

fn day_cells(total: &DayTotal) -> Vec<Cell> {
    let day_start = Timestamp::from_millis(u64::from(total.day).saturating_mul(DAY_MS));
    let mut cells = vec![Cell::from(day_start)];
    for count in total.counts.iter().take(ComplianceStatus::ALL.len()) {
        cells.push((*count).into());
    }
    cells.push(total.policy_version.into());
    cells.push(total.index.into());
    cells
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
