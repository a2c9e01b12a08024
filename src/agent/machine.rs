//! The identity of this machine, and the details that it reports.
//!
//! The device id is the firmware UUID. If there is none, or the servers have found that other
//! machines share it, the id is derived from the machine id (on Windows, the `MachineGuid`), which
//! is confidential and cannot be recovered from the result. Host names change and are not unique,
//! so they are only reported.
//!
//! The firmware and system ids are saved at enrolment. If either differs later, this is another
//! machine with a copy of the disk, or the same machine with a new mainboard. No program can tell
//! which, so an administrator must decide.

use std::io;
use std::path::Path;

use holdfast_core::domain::{DeviceId, Text, is_firmware_placeholder, limits};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use uuid::Uuid;

use super::config::Config;
use super::enrolment::{EnrolmentError, certified_device};
use super::reconciler::DeviceIdentity;
use super::state_file::{State, StateFile};
use super::state_fs::StateFs;

/// Placeholder UUIDs that board manufacturers have left unchanged, matched in either byte order. No
/// such list is complete, but machines with one of these need not collide on the servers first.
const PLACEHOLDER_UUIDS: [Uuid; 4] = [
    Uuid::nil(),
    Uuid::max(),
    uuid::uuid!("03000200-0400-0500-0006-000700080009"),
    uuid::uuid!("12345678-1234-5678-90ab-cddeefaabbcc"),
];

/// An error from identifying the machine.
#[derive(Debug, thiserror::Error)]
pub enum MachineError {
    /// No device id can be determined: the machine has neither a firmware UUID nor a machine id,
    /// and none is configured.
    #[error(
        "this machine has neither a firmware UUID nor a machine id: set device_id in the configuration"
    )]
    NoDeviceId,
    /// The machine's saved identity cannot be read or written.
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// Raw information about this machine from the firmware and the operating system.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MachineInfo {
    /// The machine's UUID as reported by its firmware; `None` if unavailable.
    pub firmware_id: Option<String>,
    /// The id of this operating system installation: 32 hexadecimal digits, with or without dashes.
    pub system_id: Option<String>,
    pub host_name: Option<String>,
    /// The name that the operating system reports for itself, usually with its version; `None` if
    /// unknown.
    pub operating_system: Option<String>,
    pub manufacturer: Option<String>,
    pub model: Option<String>,
    /// The system's serial number as reported by its firmware; `None` if unavailable.
    pub serial_number: Option<String>,
    /// Whether the machine has a TPM; `None` if unknown.
    pub has_tpm: Option<bool>,
    /// Whether the machine is portable; `None` if unknown.
    pub is_portable: Option<bool>,
}

/// The candidate device ids of a machine, where available.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct CandidateIds {
    /// The device id given by the firmware UUID; `None` if that is missing or a known placeholder.
    firmware: Option<DeviceId>,
    /// The device id derived from the operating system's machine id; `None` if that is unavailable.
    system: Option<DeviceId>,
}

impl CandidateIds {
    fn of(info: &MachineInfo) -> Self {
        Self {
            firmware: info.firmware_id.as_deref().and_then(firmware_id),
            system: info.system_id.as_deref().and_then(system_id),
        }
    }

    fn device(self) -> Option<DeviceId> {
        self.firmware.or(self.system)
    }
}

/// The machine's ids at enrolment, saved next to its certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct EnrolledMachine {
    device: DeviceId,
    firmware: Option<DeviceId>,
    system: Option<DeviceId>,
}

impl State for EnrolledMachine {
    const FORMAT: &'static str = "holdfast agent device v1";
}

impl EnrolledMachine {
    /// Returns true if the ids saved at enrolment differ from this machine's current ids, which
    /// means that another machine enrolled. An id that was unknown then, or is unreadable now, is
    /// ignored.
    fn is_other_than(&self, now: CandidateIds) -> bool {
        let differs = |was: Option<DeviceId>, is: Option<DeviceId>| {
            was.is_some_and(|was| is.is_some_and(|is| was != is))
        };
        differs(self.firmware, now.firmware) || differs(self.system, now.system)
    }
}

/// The device identity of this agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Machine {
    pub device: DeviceId,
    /// The device id under which a different machine enrolled, if this disk holds a copy of that
    /// machine's state; `None` otherwise.
    pub copied_from: Option<DeviceId>,
    /// The id derived from the machine id, which is used if other machines share the firmware UUID.
    /// `None` if it is already in use or unavailable, or if the device id is configured.
    pub alternative_id: Option<DeviceId>,
}

impl From<DeviceId> for Machine {
    /// Creates an identity with this device id, without any checks.
    fn from(device: DeviceId) -> Self {
        Self { device, copied_from: None, alternative_id: None }
    }
}

/// Instructions for the administrator when a machine uses another machine's id.
const IDENTITY_CONFLICT_ADVICE: &str = "two machines can't share one identity. If this one is a copy, give it a device_id of its own in the configuration, then enrol it; if it is the same one with a new mainboard or machine id, enrol it again (holdfast-agent enrol --again FILE)";

impl Machine {
    /// Determines the device identity. State copied from another machine is detected, and is not
    /// used to act as that machine.
    pub fn identify(config: &Config, info: &MachineInfo) -> Result<Self, MachineError> {
        let candidates = CandidateIds::of(info);
        let file = file(&config.state_dir);
        let known = match file.read() {
            Ok(known) => known,
            Err(error) => {
                tracing::warn!(path = %file.path().display(), %error, event = "agent.device_identity_unreadable", "the saved identity of this device can't be read: determining it again");
                None
            }
        };
        let before = known.as_ref().map(|known| known.device);
        // A configured id may have been copied with the disk, but the hardware was not.
        let copied_from = known.filter(|known| known.is_other_than(candidates)).map(|it| it.device);
        // The certificate shows whether the machine has switched to that id, because it is saved
        // before anything else.
        let by_system = candidates
            .system
            .filter(|own| copied_from.is_none() && certified_device(config) == Some(*own));
        let device = config.device_id.or(by_system).or(candidates.device()).or(before);
        let device = device.ok_or(MachineError::NoDeviceId)?;
        let alternative_id =
            candidates.system.filter(|own| *own != device && config.device_id.is_none());
        Ok(Self { device, copied_from, alternative_id })
    }

    /// Returns a message for the user if this machine must not act as its device, because a
    /// different machine enrolled under that id. Returns `None` otherwise.
    pub fn identity_conflict(&self) -> Option<String> {
        let identity_conflict = self.copied_from == Some(self.device);
        identity_conflict.then(|| {
            format!(
                "this is not the machine that enrolled as the device {}, and {IDENTITY_CONFLICT_ADVICE}",
                self.device
            )
        })
    }

    /// Returns this machine's identity under its alternative, unique id.
    ///
    /// # Errors
    /// Returns [`EnrolmentError::SharedDeviceId`] if there is no alternative id.
    pub(crate) fn with_alternative_id(&self) -> Result<Self, EnrolmentError> {
        let own = self.alternative_id.ok_or(EnrolmentError::SharedDeviceId(self.device))?;
        Ok(Self { device: own, alternative_id: None, ..*self })
    }

    /// Saves which device enrolled on this machine, so that a copy of the disk can be detected.
    pub fn save(&self, config: &Config, info: &MachineInfo) -> io::Result<()> {
        let CandidateIds { firmware, system } = CandidateIds::of(info);
        file(&config.state_dir).write(&EnrolledMachine { device: self.device, firmware, system })
    }
}

fn file(state_dir: &Path) -> StateFile<EnrolledMachine> {
    StateFile::new(StateFs, state_dir.join("device.json"))
}

fn firmware_id(uuid: &str) -> Option<DeviceId> {
    let id: DeviceId = uuid.to_lowercase().parse().ok()?;
    let orders = [Uuid::from_bytes(*id.as_bytes()), Uuid::from_bytes_le(*id.as_bytes())];
    let is_one = !orders.iter().any(|uuid| PLACEHOLDER_UUIDS.contains(uuid));
    is_one.then_some(id)
}

fn system_id(id: &str) -> Option<DeviceId> {
    let id = Some(id.replace('-', "")).filter(|id| id.len() == 32)?;
    let hash = Sha256::new().chain_update(b"holdfast device id v1\0").chain_update(&id).finalize();
    let mut bytes = [0; 16];
    for (to, from) in bytes.iter_mut().zip(hash.iter()) {
        *to = *from;
    }
    Some(DeviceId::new(uuid::Builder::from_custom_bytes(bytes).into_uuid()))
}

/// The details that a device reports in addition to its volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceProfile {
    /// The device's id, host name and users.
    pub device: DeviceIdentity,
    /// The name that the operating system reports for itself; empty if unknown.
    pub operating_system: Text,
    pub manufacturer: Text,
    pub model: Text,
    /// The serial number from the firmware; empty if there is none, or only a placeholder.
    pub serial_number: Text,
    /// Whether the machine has a TPM; `None` if unknown.
    pub has_tpm: Option<bool>,
    /// Whether the machine is portable; `None` if unknown.
    pub is_portable: Option<bool>,
}

impl DeviceProfile {
    /// Builds the profile of the device with this id. Unknown values stay empty.
    pub fn of(config: &Config, id: DeviceId, info: &MachineInfo) -> Self {
        let host_name = config.host_name.as_ref().or(info.host_name.as_ref());
        // The servers reject other names, and an odd name must not stop an escrow.
        let host_name = Text::host_name_lossy(host_name.map_or("", String::as_str));
        let is_real = |name: &&String| !is_firmware_placeholder(name);
        Self {
            device: DeviceIdentity { id, host_name, users: config.known_users() },
            operating_system: text(info.operating_system.as_ref()),
            manufacturer: text(info.manufacturer.as_ref().filter(is_real)),
            model: text(info.model.as_ref().filter(is_real)),
            serial_number: Text::serial_number_lossy(info.serial_number.as_deref().unwrap_or("")),
            has_tpm: info.has_tpm,
            is_portable: info.is_portable,
        }
    }
}

/// Strips control characters from a name, and truncates it to the servers' limit.
fn text(name: Option<&String>) -> Text {
    let mut kept = String::new();
    let name = name.map_or("", String::as_str);
    for letter in name.chars().filter(|letter| !letter.is_control()) {
        if kept.len().saturating_add(letter.len_utf8()) > limits::MAX_NAME_BYTES {
            break;
        }
        kept.push(letter);
    }
    Text::name("name", kept).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::tests::{config, write};
    use crate::platform::machine_at;
    use holdfast_core::crypto::testing::{CertificateSpec, TestCa};
    use holdfast_core::domain::Actor;
    use holdfast_core::fs::private::replace_private;

    const FIRMWARE: &str = "4C4C4544-0042-3510-8058-B9C04F4E5232";

    fn machine(dir: &Path, uuid: &str, id: &str) -> MachineInfo {
        let root = dir.join(format!("root-{}", uuid::Uuid::new_v4()));
        write(&root.join("sys/class/dmi/id/product_uuid"), uuid);
        write(&root.join("etc/machine-id"), id);
        machine_at(&root)
    }

    #[test]
    fn device_id_is_the_firmware_uuid_or_a_hash_of_the_machine_id() {
        let (dir, config) = config();
        let id = "3d1219c7c4c5404aaa1f6d2a48adfda4";
        let with = |uuid: &str, id: &str| {
            Machine::identify(&config, &machine(dir.path(), uuid, id)).map(|found| found.device)
        };
        assert_eq!(with(FIRMWARE, id).unwrap().to_string(), FIRMWARE.to_lowercase());
        let derived = with("", id).unwrap();
        for placeholder in [
            "03000200-0400-0500-0006-000700080009",
            // The same UUID in the byte order of the firmware's table.
            "00020003-0004-0005-0006-000700080009",
            "FFFFFFFF-FFFF-FFFF-FFFF-FFFFFFFFFFFF",
        ] {
            assert_eq!(derived, with(placeholder, &format!("{id}\n")).unwrap(), "{placeholder}");
        }
        assert_eq!(derived, with("", "3d1219c7-c4c5-404a-aa1f-6d2a48adfda4").unwrap());
        assert_ne!(derived, with("", "3d1219c7c4c5404aaa1f6d2a48adfda5").unwrap());
        assert!(!derived.to_string().replace('-', "").contains(&id[..8]));
        assert!(matches!(with("", ""), Err(MachineError::NoDeviceId)));
    }

    #[test]
    fn machine_with_a_shared_firmware_uuid_uses_its_machine_id() {
        let (dir, mut config) = config();
        let info = machine(dir.path(), FIRMWARE, "3d1219c7c4c5404aaa1f6d2a48adfda4");
        let shared = Machine::identify(&config, &info).unwrap();
        assert_eq!(shared.device.to_string(), FIRMWARE.to_lowercase());
        shared.save(&config, &info).unwrap();
        let own = shared.with_alternative_id().unwrap();
        assert_ne!(own.device, shared.device);
        assert!(
            matches!(own.with_alternative_id(), Err(EnrolmentError::SharedDeviceId(device)) if device == own.device)
        );

        // The new id applies as soon as its certificate exists, even before anything else is saved.
        let order = CertificateSpec::actor(&Actor::Agent(own.device));
        let path = config.state_dir.join("identity.pem");
        replace_private(&path, TestCa::new("agent").issue(&order).pem().as_bytes()).unwrap();
        assert_eq!(Machine::identify(&config, &info).unwrap(), own);
        own.save(&config, &info).unwrap();
        assert_eq!(Machine::identify(&config, &info).unwrap(), own);

        // The disk is moved to another machine.
        let other = FIRMWARE.replace('4', "5");
        let copy = machine(dir.path(), &other, "3d1219c7c4c5404aaa1f6d2a48adfda4");
        let copy = Machine::identify(&config, &copy).unwrap();
        assert_eq!(
            (copy.device.to_string(), copy.copied_from),
            (other.to_lowercase(), Some(own.device))
        );

        // A configured id has no alternative: the administrator must configure a different one.
        config.device_id = Some(shared.device);
        let configured = Machine::identify(&config, &info).unwrap();
        let refused = configured.with_alternative_id().unwrap_err().to_string();
        assert!(refused.contains("device_id of its own"), "{refused}");
    }

    #[test]
    fn copied_disk_is_detected_and_becomes_a_separate_device() {
        let (dir, config) = config();
        let (one, other) = ("3d1219c7c4c5404aaa1f6d2a48adfda4", "aaaa19c7c4c5404aaa1f6d2a48adfda4");
        let original = machine(dir.path(), "", one);
        let first = Machine::identify(&config, &original).unwrap();
        first.save(&config, &original).unwrap();
        assert_eq!(Machine::identify(&config, &original).unwrap(), first);
        let copy = Machine::identify(&config, &machine(dir.path(), "", other)).unwrap();
        assert_eq!(copy.copied_from, Some(first.device));
        assert_ne!(copy.device, first.device);
        assert_eq!(copy.identity_conflict(), None);
    }

    #[test]
    fn clone_is_detected_by_its_firmware_uuid_or_machine_id() {
        let (dir, mut config) = config();
        let device = DeviceId::from_bytes([7; 16]);
        config.device_id = Some(device);
        let other = FIRMWARE.replace('4', "5");
        let (one, two) = ("3d1219c7c4c5404aaa1f6d2a48adfda4", "aaaa19c7c4c5404aaa1f6d2a48adfda4");
        let original = machine(dir.path(), FIRMWARE, one);
        let has_conflict = |info: &MachineInfo| {
            let found = Machine::identify(&config, info).unwrap();
            assert_eq!(found.device, device, "the configuration says so");
            found.identity_conflict().is_some()
        };
        assert!(!has_conflict(&original), "nobody has enrolled yet");
        Machine::identify(&config, &original).unwrap().save(&config, &original).unwrap();
        for (uuid, id, identity_conflict) in [
            (FIRMWARE, one, false),
            (other.as_str(), one, true),
            (FIRMWARE, two, true),
            ("", one, false),
            (FIRMWARE, "", false),
            ("", two, true),
        ] {
            assert_eq!(
                has_conflict(&machine(dir.path(), uuid, id)),
                identity_conflict,
                "{uuid} {id}"
            );
        }
        // After a mainboard replacement, the administrator enrols the machine again.
        let repaired = machine(dir.path(), &other, one);
        Machine::identify(&config, &repaired).unwrap().save(&config, &repaired).unwrap();
        assert!(!has_conflict(&repaired) && has_conflict(&original));
    }

    #[test]
    fn device_profile_fits_the_server_limits_for_any_system_values() {
        let (dir, config) = config();
        let root = dir.path().join("root");
        write(&root.join("etc/os-release"), "ID=x\nPRETTY_NAME=\"Debian GNU/Linux 12\"\n");
        write(&root.join("proc/sys/kernel/hostname"), "fd-0007\n");
        write(&root.join("sys/class/dmi/id/sys_vendor"), &"ä".repeat(400));
        write(&root.join("sys/class/dmi/id/chassis_type"), "10\n");
        let id = DeviceId::from_bytes([1; 16]);
        let profile = DeviceProfile::of(&config, id, &machine_at(&root));
        assert_eq!(profile.operating_system.as_str(), "Debian GNU/Linux 12");
        assert_eq!(profile.device.host_name.as_str(), "fd-0007");
        assert_eq!(profile.manufacturer.as_str().len(), limits::MAX_NAME_BYTES);
        assert!(profile.model.is_empty());
        assert_eq!((profile.is_portable, profile.has_tpm), (Some(true), Some(false)));
        write(&root.join("proc/sys/kernel/hostname"), "Jörg's PC_1.\n");
        let odd = DeviceProfile::of(&config, id, &machine_at(&root));
        assert_eq!(odd.device.host_name.as_str(), "Jörg-s-PC_1");
    }

    #[test]
    fn hardware_is_read_from_the_firmware_without_placeholders() {
        let (dir, config) = config();
        let hardware = |values: [&str; 3]| {
            for (file, value) in ["sys_vendor", "product_name", "product_serial"].iter().zip(values)
            {
                write(&dir.path().join("sys/class/dmi/id").join(file), &format!("{value}\n"));
            }
            let id = DeviceId::from_bytes([1; 16]);
            let profile = DeviceProfile::of(&config, id, &machine_at(dir.path()));
            [profile.manufacturer, profile.model, profile.serial_number].map(|it| it.to_string())
        };
        assert_eq!(hardware(["LENOVO", "21AH", "PF3ABC12  "]), ["LENOVO", "21AH", "PF3ABC12"]);
        assert_eq!(hardware(["To Be Filled By O.E.M.", "Default string", "00000"]), ["", "", ""]);
        assert_eq!(hardware(["A", "B", "=PF\u{202e}3\u{7}"]), ["A", "B", "PF3"]);
    }
}
