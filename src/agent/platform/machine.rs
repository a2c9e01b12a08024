//! The identity of this machine, and the details that it reports.
//!
//! The servers assign the device id, and the agent reads it from its certificate.
//!
//! The firmware UUID and a hash of the machine id (on Windows, the `MachineGuid`) are saved with
//! the device id. If either differs later, this is another machine with a copy of the disk, or the
//! same machine with a new mainboard. The two cases cannot be told apart, so in both the machine
//! has to enrol as a new device.

use std::path::Path;

use holdfast_core::domain::{DeviceId, FirmwareUuid, Text, is_firmware_placeholder, limits};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use uuid::Uuid;

use crate::config::Config;
use crate::decisions::reconciler::DeviceIdentity;
use crate::servers::enrolment::certified_device;
use crate::state::file::{State, StateFile};
use crate::state::fs::StateFs;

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

/// The ids by which a copy of the disk is detected, where available.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct MachineIds {
    /// The firmware UUID; `None` if that is missing or a known placeholder.
    firmware: Option<FirmwareUuid>,
    /// A hash of the operating system's machine id; `None` if that is unavailable.
    system: Option<Uuid>,
}

impl MachineIds {
    fn of(info: &MachineInfo) -> Self {
        Self {
            firmware: info.firmware_id.as_deref().and_then(parse_firmware_id),
            system: info.system_id.as_deref().and_then(hash_system_id),
        }
    }
}

/// The machine's ids at enrolment, saved next to its certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct EnrolledMachine {
    device: DeviceId,
    firmware: Option<FirmwareUuid>,
    system: Option<Uuid>,
}

impl State for EnrolledMachine {
    const FORMAT: &'static str = "holdfast agent device v1";
}

impl EnrolledMachine {
    /// Returns true if the ids saved at enrolment differ from this machine's current ids, which
    /// means that another machine enrolled. An id that was unknown then, or is unreadable now, is
    /// ignored.
    fn is_other_than(&self, current: MachineIds) -> bool {
        self.firmware.zip(current.firmware).is_some_and(|(saved, present)| saved != present)
            || self.system.zip(current.system).is_some_and(|(saved, present)| saved != present)
    }
}

/// The device identity of this agent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Machine {
    /// The device that has enrolled with this state directory; `None` before the first enrolment.
    pub enrolled: Option<DeviceId>,
    /// Whether a different machine enrolled as that device, so that its certificate is not used.
    pub is_copy: bool,
    /// The firmware UUID to state at enrolment.
    pub firmware_uuid: Option<FirmwareUuid>,
    ids: MachineIds,
}

impl From<DeviceId> for Machine {
    /// Creates an identity with this device id, without any checks.
    fn from(device: DeviceId) -> Self {
        Self { enrolled: Some(device), ..Self::default() }
    }
}

impl Machine {
    /// Determines the device identity. State copied from another machine is detected, and is not
    /// used to act as that machine.
    pub fn identify(config: &Config, info: &MachineInfo) -> Self {
        let ids = MachineIds::of(info);
        let file = file(&config.state_dir);
        let mut record = match file.read() {
            Ok(record) => record,
            Err(error) => {
                tracing::warn!(
                    path = %file.path().display(),
                    %error,
                    event = "agent.device_identity_unreadable",
                    "the saved identity of this device can't be read: determining it again"
                );
                None
            }
        };

        // If the certificate names a device that has no record yet, it was just issued. Record this
        // machine's ids as those of the device.
        if let Some(device) = certified_device(config)
            && record.as_ref().is_none_or(|record| record.device != device)
        {
            let enrolled = record.insert(EnrolledMachine {
                device,
                firmware: ids.firmware,
                system: ids.system,
            });
            if let Err(error) = file.write(enrolled) {
                tracing::warn!(
                    path = %file.path().display(),
                    %error,
                    event = "agent.device_identity_unsaved",
                    "the identity of this device can't be saved: until it is, a copy of the disk \
                     is not detected"
                );
            }
        }

        Self {
            enrolled: record.as_ref().map(|record| record.device),
            is_copy: record.is_some_and(|record| record.is_other_than(ids)),
            firmware_uuid: config.firmware_uuid.or(ids.firmware),
            ids,
        }
    }

    /// Returns the id for local records that belong to the machine, and outlast its enrolments.
    pub(crate) fn local_id(&self) -> DeviceId {
        let firmware = self.firmware_uuid.map(|uuid| uuid.uuid());
        DeviceId::new(firmware.or(self.ids.system).unwrap_or_default())
    }

    /// Returns an id that changes when the disk is copied to another machine. Unlike
    /// [`Self::local_id`], it ignores the firmware UUID in the configuration, which would be copied
    /// too.
    pub(crate) fn hardware_id(&self) -> Uuid {
        self.ids.firmware.map(|uuid| uuid.uuid()).or(self.ids.system).unwrap_or_default()
    }

    /// Returns the device id for requests. Before the first enrolment, no request can be sent.
    pub fn device(&self) -> DeviceId {
        self.enrolled.unwrap_or(self.local_id())
    }

    /// Returns a message for the user if a different machine enrolled with this state directory.
    pub fn identity_conflict(&self) -> Option<String> {
        let from = self.enrolled?;
        if !self.is_copy {
            return None;
        }

        Some(format!(
            "this disk was copied from the device {from}: this machine is another device, and has \
             to enrol as one (holdfast-agent enrol FILE)"
        ))
    }
}

fn file(state_dir: &Path) -> StateFile<EnrolledMachine> {
    StateFile::new(StateFs, state_dir.join("device.json"))
}

fn parse_firmware_id(uuid: &str) -> Option<FirmwareUuid> {
    uuid.parse().ok().and_then(FirmwareUuid::unless_placeholder)
}

fn hash_system_id(id: &str) -> Option<Uuid> {
    let id = id.replace('-', "");
    if id.len() != 32 {
        return None;
    }

    let hash = Sha256::new().chain_update(b"holdfast device id v1\0").chain_update(&id).finalize();

    let mut bytes = [0; 16];
    for (to, from) in bytes.iter_mut().zip(hash.iter()) {
        *to = *from;
    }
    Some(uuid::Builder::from_custom_bytes(bytes).into_uuid())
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
        // The servers reject invalid host names. The name is sanitised, so that an unusual one
        // cannot prevent an escrow.
        let host_name = Text::host_name_lossy(host_name.map_or("", String::as_str));
        let is_real = |name: &&String| !is_firmware_placeholder(name);

        Self {
            device: DeviceIdentity { id, host_name, users: config.known_users() },
            operating_system: sanitise_name(info.operating_system.as_ref()),
            manufacturer: sanitise_name(info.manufacturer.as_ref().filter(is_real)),
            model: sanitise_name(info.model.as_ref().filter(is_real)),
            serial_number: Text::serial_number_lossy(info.serial_number.as_deref().unwrap_or("")),
            has_tpm: info.has_tpm,
            is_portable: info.is_portable,
        }
    }
}

/// Strips control characters from a name, and truncates it to the servers' limit.
fn sanitise_name(name: Option<&String>) -> Text {
    let mut clean_name = String::new();
    let name = name.map_or("", String::as_str);
    for letter in name.chars().filter(|letter| !letter.is_control()) {
        if clean_name.len().saturating_add(letter.len_utf8()) > limits::MAX_NAME_BYTES {
            break;
        }
        clean_name.push(letter);
    }

    Text::name("name", clean_name).unwrap_or_default()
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
    fn placeholder_is_not_stated_as_the_firmware_uuid() {
        let (dir, config) = config();
        let with = |uuid: &str| Machine::identify(&config, &machine(dir.path(), uuid, ""));

        assert_eq!(with(FIRMWARE).firmware_uuid, FIRMWARE.parse().ok());
        assert_eq!(with(FIRMWARE).enrolled, None);

        for placeholder in [
            "",
            "03000200-0400-0500-0006-000700080009",
            // The same UUID in the byte order of the firmware's table.
            "00020003-0004-0005-0006-000700080009",
            "FFFFFFFF-FFFF-FFFF-FFFF-FFFFFFFFFFFF",
        ] {
            assert_eq!(with(placeholder).firmware_uuid, None, "{placeholder}");
        }
    }

    #[test]
    fn clone_is_detected_by_its_firmware_uuid_or_machine_id() {
        let (dir, config) = config();
        let enrol = |number: u8, info: &MachineInfo| {
            let device = DeviceId::from_bytes([number; 16]);
            let issued = TestCa::new("agent").issue(&CertificateSpec::actor(&Actor::Agent(device)));
            replace_private(&config.state_dir.join("identity.pem"), issued.pem().as_bytes())
                .unwrap();
            assert_eq!(Machine::identify(&config, info).enrolled, Some(device));
        };

        let other_firmware = FIRMWARE.replace('4', "5");
        let first_id = "3d1219c7c4c5404aaa1f6d2a48adfda4";
        let second_id = "aaaa19c7c4c5404aaa1f6d2a48adfda4";
        let original = machine(dir.path(), FIRMWARE, first_id);
        let has_conflict = |info: &MachineInfo| Machine::identify(&config, info).is_copy;

        assert!(!has_conflict(&original), "nobody has enrolled yet");

        enrol(7, &original);
        for (uuid, id, identity_conflict) in [
            (FIRMWARE, first_id, false),
            (other_firmware.as_str(), first_id, true),
            (FIRMWARE, second_id, true),
            ("", first_id, false),
            (FIRMWARE, "", false),
            ("", second_id, true),
        ] {
            assert_eq!(
                has_conflict(&machine(dir.path(), uuid, id)),
                identity_conflict,
                "{uuid} {id}"
            );
        }

        // After a mainboard replacement, the administrator enrols the machine again.
        let repaired = machine(dir.path(), &other_firmware, first_id);
        enrol(8, &repaired);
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
            [profile.manufacturer, profile.model, profile.serial_number]
                .map(|text| text.to_string())
        };

        assert_eq!(hardware(["LENOVO", "21AH", "PF3ABC12  "]), ["LENOVO", "21AH", "PF3ABC12"]);
        assert_eq!(hardware(["To Be Filled By O.E.M.", "Default string", "00000"]), ["", "", ""]);
        assert_eq!(hardware(["A", "B", "=PF\u{202e}3\u{7}"]), ["A", "B", "PF3"]);
    }
}
