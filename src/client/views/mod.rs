//! What commands and the portal show: values that serialise to JSON in the words of the API.

mod approval;
mod device;
mod report;
mod status;

use std::collections::BTreeMap;

use holdfast_core::domain::KeyVersion;
use holdfast_proto::v1;
use serde::Serialize;

use crate::console::{Sheet, Show, dash, time};
pub use approval::{ApprovalView, ApprovalsView};
pub use device::{DeviceAnswerView, DeviceView, DevicesView};
pub use report::{ReportView, in_words, report_heading, standing};
pub use status::StatusView;

/// A name for a program, as a person reads it.
pub fn spaced(name: &str) -> String {
    name.replace('-', " ")
}

/// Name of a kind of protector.
pub fn protector_kind(kind: i32) -> &'static str {
    match v1::ProtectorKind::try_from(kind) {
        Ok(v1::ProtectorKind::BitlockerRecoveryPassword) => "bitlocker",
        Ok(v1::ProtectorKind::Luks2RecoveryKey) => "luks2",
        Ok(v1::ProtectorKind::SnapdRecoveryKey) => "snapd",
        Ok(v1::ProtectorKind::Unspecified) | Err(_) => "unknown",
    }
}

/// Name of a kind of volume.
pub fn volume_kind(kind: i32) -> &'static str {
    match v1::VolumeKind::try_from(kind) {
        Ok(v1::VolumeKind::OperatingSystem) => "operating-system",
        Ok(v1::VolumeKind::FixedData) => "fixed-data",
        Ok(v1::VolumeKind::RemovableData) => "removable-data",
        Ok(v1::VolumeKind::Unspecified) | Err(_) => "unknown",
    }
}

/// Name of a key's state; a dash if there is no key.
pub(crate) fn key_state(state: i32) -> &'static str {
    match v1::KeyState::try_from(state) {
        Ok(v1::KeyState::Active) => "active",
        Ok(v1::KeyState::Disclosed) => "disclosed",
        Ok(v1::KeyState::RotationDue) => "rotation-due",
        Ok(v1::KeyState::Superseded) => "superseded",
        Ok(v1::KeyState::Unspecified) | Err(_) => "-",
    }
}

/// Name of a role.
pub fn role(role: i32) -> &'static str {
    match v1::Role::try_from(role) {
        Ok(v1::Role::HelpDesk) => "help-desk",
        Ok(v1::Role::AdvancedHelpDesk) => "advanced-help-desk",
        Ok(v1::Role::ReportReader) => "report-reader",
        Ok(v1::Role::Auditor) => "auditor",
        Ok(v1::Role::Administrator) => "administrator",
        Ok(v1::Role::DataMigration) => "data-migration",
        Ok(v1::Role::Unspecified) | Err(_) => "unknown",
    }
}

/// A user as a person writes it.
pub fn user_text(user: &v1::User) -> String {
    if user.domain.is_empty() {
        user.name.clone()
    } else {
        format!("{}\\{}", user.domain, user.name)
    }
}

/// What is to be known of a device whose id is not one machine's alone.
pub(crate) const SHARED: &str = "several machines have gone by this device id: host and users may be another one's. Go by the key id that the machine shows";
/// The warning that the help desk sees with a key whose device is on the deny-list.
pub const DENIED: &str = "This device is on the deny-list and may be stolen. Ask an administrator before you give its key to anybody.";

/// A version of a key, for a person.
pub fn key_version(version: u32) -> String {
    match KeyVersion::new(version) {
        KeyVersion::IMPORTED => "imported".to_owned(),
        version => version.to_string(),
    }
}

/// What stands behind the id of a key from another system, in the portal's addresses.
const IMPORTED: &str = ".imported";

/// By what the portal's addresses name a key: its id, which stands for its newest version, or for the one from another system.
pub fn key_path(protector_id: &str, version: u32) -> String {
    let is_imported = KeyVersion::new(version) == KeyVersion::IMPORTED;
    format!("{protector_id}{}", if is_imported { IMPORTED } else { "" })
}

/// The id and the version that such a name stands for.
pub fn key_of_path(path: &str) -> (&str, u32) {
    match path.strip_suffix(IMPORTED) {
        Some(id) => (id, KeyVersion::IMPORTED.get()),
        None => (path, 0),
    }
}

/// A key version without its secret.
#[derive(Debug, Clone, Serialize)]
pub struct KeyView {
    pub protector_id: String,
    pub version: u32,
    pub device_id: String,
    pub volume_id: String,
    pub protector_kind: &'static str,
    pub volume_kind: &'static str,
    pub state: &'static str,
    pub escrowed_at_ms: u64,
    pub disclosed_at_ms: u64,
    pub has_key_package: bool,
    pub host_name: String,
    pub users: Vec<String>,
    /// Who imported it; empty if the device escrowed it itself.
    pub imported_by: String,
    /// Whether several machines go by the device's id, or did.
    pub device_shared: bool,
    /// Whether the device, or a certificate of the key's installation, is on the deny-list.
    pub device_denied: bool,
}

impl KeyView {
    /// Whether its volume may have a newer key.
    pub fn is_older(&self) -> bool {
        matches!(self.state, "superseded" | "disclosed")
    }

    /// The newest key of a volume, out of its history. An imported one never is: of some, nobody even knows the volume.
    pub fn newest(history: Vec<v1::KeySummary>) -> Option<Self> {
        let first = history.into_iter().next();
        first.filter(|key| key.version != KeyVersion::IMPORTED.get()).map(Self::from)
    }

    /// Whether no agent removes it after a disclosure: it is snapd's, or an imported one that no agent has found on a volume.
    pub fn stays_valid(&self) -> bool {
        self.protector_kind == "snapd"
            || self.version == KeyVersion::IMPORTED.get() && self.volume_id == self.protector_id
    }
}

impl From<v1::KeySummary> for KeyView {
    fn from(key: v1::KeySummary) -> Self {
        Self {
            version: key.version,
            protector_kind: protector_kind(key.protector_kind),
            volume_kind: volume_kind(key.volume_kind),
            state: key_state(key.state),
            escrowed_at_ms: key.escrowed_at_ms,
            disclosed_at_ms: key.disclosed_at_ms,
            has_key_package: key.has_key_package,
            users: key.users.iter().map(user_text).collect(),
            protector_id: key.protector_id,
            device_id: key.device_id,
            volume_id: key.volume_id,
            host_name: key.host_name,
            imported_by: key.imported_by,
            device_shared: key.device_shared,
            device_denied: key.device_denied,
        }
    }
}

/// The result of a search.
#[derive(Debug, Serialize)]
pub struct FoundView {
    pub keys: Vec<KeyView>,
    pub truncated: bool,
    pub audit_sequence: u64,
    /// Ids that sound like the digits that were searched for, if none begins with these.
    pub sound_alike: Vec<String>,
    /// For each older key that was searched for by its id, the id of the newest key of its volume.
    pub newest: BTreeMap<String, String>,
}

impl Show for FoundView {
    fn sheet(&self) -> Sheet {
        let rows = self.keys.iter().map(|key| {
            [
                key.protector_id.clone(),
                key_version(key.version),
                key.state.to_owned(),
                key.protector_kind.to_owned(),
                dash(&key.host_name),
                dash(&key.users.join(", ")),
                time(key.escrowed_at_ms),
                key.volume_id.clone(),
            ]
        });
        let header = ["key id", "version", "state", "kind", "host", "users", "escrowed", "volume"];
        let sheet =
            self.newest.iter().fold(Sheet::new().table(header, rows), |sheet, (id, newest)| {
                let digits = id.get(..8).unwrap_or(id);
                sheet.line(format!("{digits}: the newest key of this volume is {newest}"))
            });
        let warn = |sheet: Sheet, applies: fn(&&KeyView) -> bool, warning: &str| {
            let keys = self.keys.iter().filter(applies);
            let ids: Vec<_> = keys.filter_map(|key| key.protector_id.get(..8)).collect();
            if ids.is_empty() {
                sheet
            } else {
                sheet.line(format!("{}: {warning}", ids.join(", ")))
            }
        };
        let sheet = warn(sheet, |key| key.device_shared, SHARED);
        let sheet = warn(sheet, |key| key.device_denied, DENIED);
        if self.truncated { sheet.line("more keys match; search more narrowly") } else { sheet }
    }
}

/// All grants.
#[derive(Debug, Serialize)]
pub struct GrantsView {
    pub grants: Vec<GrantView>,
}

#[derive(Debug, Serialize)]
pub struct GrantView {
    pub operator: String,
    pub role: &'static str,
    pub granted_by: String,
    pub granted_at_ms: u64,
    /// None for all devices.
    pub groups: Vec<String>,
}

impl From<Vec<v1::Grant>> for GrantsView {
    fn from(grants: Vec<v1::Grant>) -> Self {
        let view = |grant: v1::Grant| GrantView {
            role: role(grant.role),
            operator: grant.operator,
            granted_by: grant.granted_by,
            granted_at_ms: grant.granted_at_ms,
            groups: grant.groups,
        };
        Self { grants: grants.into_iter().map(view).collect() }
    }
}

impl Show for GrantsView {
    fn sheet(&self) -> Sheet {
        let rows = self.grants.iter().map(|grant| {
            [
                grant.operator.clone(),
                grant.role.to_owned(),
                if grant.groups.is_empty() { "all".to_owned() } else { grant.groups.join(", ") },
                dash(&grant.granted_by),
                time(grant.granted_at_ms),
            ]
        });
        Sheet::new().table(["operator", "role", "devices", "granted by", "granted"], rows)
    }
}

/// The deny-list.
#[derive(Debug, Serialize)]
pub struct DenialsView {
    pub denials: Vec<DenialView>,
}

#[derive(Debug, Serialize)]
pub struct DenialView {
    pub subject: String,
    pub denied_by: String,
    pub denied_at_ms: u64,
    pub reason: String,
}

impl From<Vec<v1::Denial>> for DenialsView {
    fn from(denials: Vec<v1::Denial>) -> Self {
        let view = |denial: v1::Denial| DenialView {
            subject: denial.subject,
            denied_by: denial.denied_by,
            denied_at_ms: denial.denied_at_ms,
            reason: denial.reason,
        };
        Self { denials: denials.into_iter().map(view).collect() }
    }
}

impl Show for DenialsView {
    fn sheet(&self) -> Sheet {
        let rows = self.denials.iter().map(|denial| {
            [
                denial.subject.clone(),
                dash(&denial.denied_by),
                time(denial.denied_at_ms),
                denial.reason.clone(),
            ]
        });
        Sheet::new().table(["subject", "denied by", "denied", "reason"], rows)
    }
}

/// Something that was changed, or had been before.
#[derive(Debug, Serialize)]
pub struct ChangedView {
    /// What it is about, for a person.
    pub what: String,
    /// Whether this call changed it.
    pub changed: bool,
}

impl Show for ChangedView {
    fn sheet(&self) -> Sheet {
        let note = if self.changed { "" } else { " (nothing changed)" };
        Sheet::new().line(format!("{}{note}", self.what))
    }
}
