//! Which machine this is, and what it says of itself.
//!
//! Its id is the UUID that the firmware has; where there is none, or the servers have found that other machines have the same, one that
//! follows from the machine id (on Windows the `MachineGuid`), which is confidential and can't be found from it. Host names change and
//! repeat, and are only reported.
//!
//! What the firmware and the system went by when the device enrolled is remembered. Where either is another one now, this is another
//! machine with a copy of the disk, or the same one with a new mainboard; no program can tell, so a person has to.

use std::io;
use std::path::{Path, PathBuf};

use holdfast_core::domain::{DeviceId, Text, limits};
use holdfast_core::fs::private::replace_private;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use uuid::Uuid;

use super::config::Config;
use super::enrolment::{EnrolmentError, certified};
use super::keeper::Device;

const FORMAT: &str = "holdfast agent device v1";

/// UUIDs that makers of boards have left as they came, in either order of their first bytes. No list of them is ever complete; machines
/// with one of these need not meet first.
const MEANINGLESS: [Uuid; 4] = [
    Uuid::nil(),
    Uuid::max(),
    uuid::uuid!("03000200-0400-0500-0006-000700080009"),
    uuid::uuid!("12345678-1234-5678-90ab-cddeefaabbcc"),
];

/// Why it isn't known which machine this is.
#[derive(Debug, thiserror::Error)]
pub enum MachineError {
    /// Neither the firmware nor the system has an id.
    #[error(
        "this machine has neither a firmware UUID nor a machine id: set device_id in the configuration"
    )]
    Nameless,
    /// What was known of it can't be kept.
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// What the firmware and the system say of this machine, as they say it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Facts {
    /// UUID of the firmware.
    pub firmware_id: Option<String>,
    /// What this installation of the system goes by: 32 hexadecimal digits, with or without dashes.
    pub system_id: Option<String>,
    /// Host name.
    pub host_name: Option<String>,
    /// Operating system, as it calls itself.
    pub operating_system: Option<String>,
    /// Who made the machine.
    pub manufacturer: Option<String>,
    /// Its model.
    pub model: Option<String>,
    /// Whether it has a TPM; `None` if that is not known.
    pub has_tpm: Option<bool>,
    /// Whether it is a portable computer; `None` if that is not known.
    pub is_portable: Option<bool>,
}

/// What a machine goes by, as far as it is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Marks {
    /// The UUID of its firmware.
    firmware: Option<DeviceId>,
    /// What follows from its machine id.
    system: Option<DeviceId>,
}

impl Marks {
    fn of(facts: &Facts) -> Self {
        Self {
            firmware: facts.firmware_id.as_deref().and_then(firmware_id),
            system: facts.system_id.as_deref().and_then(system_id),
        }
    }

    fn device(self) -> Option<DeviceId> {
        self.firmware.or(self.system)
    }
}

/// What the device was when it enrolled, kept with its certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct EnrolledMachine {
    format: String,
    device: DeviceId,
    firmware: Option<DeviceId>,
    system: Option<DeviceId>,
}

impl EnrolledMachine {
    /// Whether it was another machine. What was not known then, or can't be read now, says nothing.
    fn is_other_than(&self, now: Marks) -> bool {
        let differs = |was: Option<DeviceId>, is: Option<DeviceId>| {
            was.is_some_and(|was| is.is_some_and(|is| was != is))
        };
        differs(self.firmware, now.firmware) || differs(self.system, now.system)
    }
}

/// The device that this agent is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Machine {
    /// Its id.
    pub device: DeviceId,
    /// The device whose state was found here, if it was another machine that enrolled as it.
    pub copied_from: Option<DeviceId>,
    /// Its id by its machine id, which it takes if other machines have the UUID of its firmware as well. `None` if it goes by that already,
    /// has none, or the configuration says who it is.
    pub instead: Option<DeviceId>,
}

impl From<DeviceId> for Machine {
    /// A machine that is this device, whatever else is so.
    fn from(device: DeviceId) -> Self {
        Self { device, copied_from: None, instead: None }
    }
}

/// What a person has to decide when a machine goes by the id of another one.
const DOUBLE: &str = "two machines can't share one identity. If this one is a copy, give it a device_id of its own in the configuration, then enrol it; if it is the same one with a new mainboard or machine id, enrol it again (holdfast-agent enrol --again)";

impl Machine {
    /// Finds out which device this is. The state of another machine is noticed, and not acted on as that machine.
    ///
    /// # Errors
    /// If nothing says which machine this is, or that can't be kept.
    pub fn identify(config: &Config, facts: &Facts) -> Result<Self, MachineError> {
        let marks = Marks::of(facts);
        let path = file(&config.state_dir);
        let known = match read_known(&path) {
            Ok(known) => known,
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "the saved identity of this device can't be read: determining it again");
                None
            }
        };
        let before = known.as_ref().map(|known| known.device);
        // A configured id may have been copied as well; the hardware was not.
        let copied_from = known.filter(|known| known.is_other_than(marks)).map(|it| it.device);
        // The certificate says whether it has taken that id: it is there before anything else is kept.
        let by_system =
            marks.system.filter(|own| copied_from.is_none() && certified(config) == Some(*own));
        let device = config.device_id.or(by_system).or(marks.device()).or(before);
        let device = device.ok_or(MachineError::Nameless)?;
        let instead = marks.system.filter(|own| *own != device && config.device_id.is_none());
        Ok(Self { device, copied_from, instead })
    }

    /// Why this machine may not go on as the device that it would be, for a person: it is not the one that enrolled as it. `None` if
    /// it may.
    pub fn double(&self) -> Option<String> {
        let double = self.copied_from == Some(self.device);
        double.then(|| {
            format!(
                "this is not the machine that enrolled as the device {}, and {DOUBLE}",
                self.device
            )
        })
    }

    /// The same machine by the id that no other one has.
    ///
    /// # Errors
    /// [`EnrolmentError::Shared`] if it has none.
    pub(crate) fn apart(&self) -> Result<Self, EnrolmentError> {
        let own = self.instead.ok_or(EnrolmentError::Shared(self.device))?;
        Ok(Self { device: own, instead: None, ..*self })
    }

    /// Keeps which device has enrolled here, so that a copy of this disk is known for one.
    ///
    /// # Errors
    /// If the disk doesn't take it.
    pub fn keep(&self, config: &Config, facts: &Facts) -> io::Result<()> {
        let Marks { firmware, system } = Marks::of(facts);
        let (format, device) = (FORMAT.to_owned(), self.device);
        let known = EnrolledMachine { format, device, firmware, system };
        let text = serde_json::to_string_pretty(&known).map_err(io::Error::other)?;
        replace_private(&file(&config.state_dir), text.as_bytes())
    }
}

fn file(state_dir: &Path) -> PathBuf {
    state_dir.join("device.json")
}

fn read_known(path: &Path) -> io::Result<Option<EnrolledMachine>> {
    let text = match std::fs::read(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let known: EnrolledMachine = serde_json::from_slice(&text).map_err(io::Error::other)?;
    if known.format == FORMAT {
        Ok(Some(known))
    } else {
        Err(io::Error::other(format!("its format is {:?}", known.format)))
    }
}

fn firmware_id(uuid: &str) -> Option<DeviceId> {
    let id: DeviceId = uuid.to_lowercase().parse().ok()?;
    let orders = [Uuid::from_bytes(*id.as_bytes()), Uuid::from_bytes_le(*id.as_bytes())];
    let is_one = !orders.iter().any(|uuid| MEANINGLESS.contains(uuid));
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

/// What a device reports of itself besides its volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Traits {
    /// Its id, name and users.
    pub device: Device,
    /// Operating system, as it calls itself.
    pub operating_system: Text,
    /// Who made the machine.
    pub manufacturer: Text,
    /// Its model.
    pub model: Text,
    /// Whether it has a TPM; `None` if that is not known.
    pub has_tpm: Option<bool>,
    /// Whether it is a portable computer; `None` if that is not known.
    pub is_portable: Option<bool>,
}

impl Traits {
    /// Of a device of this id; what is not known stays empty.
    pub fn of(config: &Config, id: DeviceId, facts: &Facts) -> Self {
        let host_name = config.host_name.as_ref().or(facts.host_name.as_ref());
        // The servers reject other names, and an odd name must not stop an escrow.
        let host_name = Text::host_name_lossy(host_name.map_or("", String::as_str));
        Self {
            device: Device { id, host_name, users: config.known_users() },
            operating_system: text(facts.operating_system.as_ref()),
            manufacturer: text(facts.manufacturer.as_ref()),
            model: text(facts.model.as_ref()),
            has_tpm: facts.has_tpm,
            is_portable: facts.is_portable,
        }
    }
}

/// As much of a name as servers take.
fn text(name: Option<&String>) -> Text {
    let mut kept = String::new();
    let name = name.map_or("", String::as_str);
    for letter in name.chars().filter(|letter| !letter.is_control()) {
        if kept.len().saturating_add(letter.len_utf8()) > limits::NAME_BYTES {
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
    use holdfast_core::crypto::testing::{Order, TestCa};
    use holdfast_core::domain::Actor;

    const FIRMWARE: &str = "4C4C4544-0042-3510-8058-B9C04F4E5232";

    fn machine(dir: &Path, uuid: &str, id: &str) -> Facts {
        let root = dir.join(format!("root-{}", uuid::Uuid::new_v4()));
        write(&root.join("sys/class/dmi/id/product_uuid"), uuid);
        write(&root.join("etc/machine-id"), id);
        machine_at(&root)
    }

    #[test]
    fn a_device_is_its_firmware_s_uuid_or_follows_from_the_machine_id_without_telling_it() {
        let (dir, config) = config();
        let id = "3d1219c7c4c5404aaa1f6d2a48adfda4";
        let with = |uuid: &str, id: &str| {
            Machine::identify(&config, &machine(dir.path(), uuid, id)).map(|found| found.device)
        };
        assert_eq!(with(FIRMWARE, id).unwrap().to_string(), FIRMWARE.to_lowercase());
        let derived = with("", id).unwrap();
        for placeholder in [
            "03000200-0400-0500-0006-000700080009",
            // The same in the byte order of the firmware's table.
            "00020003-0004-0005-0006-000700080009",
            "FFFFFFFF-FFFF-FFFF-FFFF-FFFFFFFFFFFF",
        ] {
            assert_eq!(derived, with(placeholder, &format!("{id}\n")).unwrap(), "{placeholder}");
        }
        assert_eq!(derived, with("", "3d1219c7-c4c5-404a-aa1f-6d2a48adfda4").unwrap());
        assert_ne!(derived, with("", "3d1219c7c4c5404aaa1f6d2a48adfda5").unwrap());
        assert!(!derived.to_string().replace('-', "").contains(&id[..8]));
        assert!(matches!(with("", ""), Err(MachineError::Nameless)));
    }

    #[test]
    fn a_machine_that_others_share_the_uuid_of_their_firmware_with_goes_by_its_machine_id() {
        let (dir, mut config) = config();
        let facts = machine(dir.path(), FIRMWARE, "3d1219c7c4c5404aaa1f6d2a48adfda4");
        let shared = Machine::identify(&config, &facts).unwrap();
        assert_eq!(shared.device.to_string(), FIRMWARE.to_lowercase());
        shared.keep(&config, &facts).unwrap();
        let own = shared.apart().unwrap();
        assert_ne!(own.device, shared.device);
        assert!(matches!(own.apart(), Err(EnrolmentError::Shared(device)) if device == own.device));

        // From the moment on that it has the certificate for it: nothing else was kept yet.
        let order = Order::actor(&Actor::Agent(own.device));
        let path = config.state_dir.join("identity.pem");
        replace_private(&path, TestCa::new("agent").make(&order).pem().as_bytes()).unwrap();
        assert_eq!(Machine::identify(&config, &facts).unwrap(), own);
        own.keep(&config, &facts).unwrap();
        assert_eq!(Machine::identify(&config, &facts).unwrap(), own);

        // The disk in another machine.
        let other = FIRMWARE.replace('4', "5");
        let copy = machine(dir.path(), &other, "3d1219c7c4c5404aaa1f6d2a48adfda4");
        let copy = Machine::identify(&config, &copy).unwrap();
        assert_eq!(
            (copy.device.to_string(), copy.copied_from),
            (other.to_lowercase(), Some(own.device))
        );

        // Whoever has said who it is has to say something else.
        config.device_id = Some(shared.device);
        let configured = Machine::identify(&config, &facts).unwrap();
        let refused = configured.apart().unwrap_err().to_string();
        assert!(refused.contains("device_id of its own"), "{refused}");
    }

    #[test]
    fn a_copied_disk_is_noticed_and_the_copy_is_a_device_of_its_own() {
        let (dir, config) = config();
        let (one, other) = ("3d1219c7c4c5404aaa1f6d2a48adfda4", "aaaa19c7c4c5404aaa1f6d2a48adfda4");
        let original = machine(dir.path(), "", one);
        let first = Machine::identify(&config, &original).unwrap();
        first.keep(&config, &original).unwrap();
        assert_eq!(Machine::identify(&config, &original).unwrap(), first);
        let copy = Machine::identify(&config, &machine(dir.path(), "", other)).unwrap();
        assert_eq!(copy.copied_from, Some(first.device));
        assert_ne!(copy.device, first.device);
        assert_eq!(copy.double(), None);
    }

    #[test]
    fn a_machine_that_is_not_the_one_that_enrolled_is_told_from_it_by_its_firmware_or_its_system() {
        let (dir, mut config) = config();
        let device = DeviceId::from_bytes([7; 16]);
        config.device_id = Some(device);
        let other = FIRMWARE.replace('4', "5");
        let (one, two) = ("3d1219c7c4c5404aaa1f6d2a48adfda4", "aaaa19c7c4c5404aaa1f6d2a48adfda4");
        let original = machine(dir.path(), FIRMWARE, one);
        let is_double = |facts: &Facts| {
            let found = Machine::identify(&config, facts).unwrap();
            assert_eq!(found.device, device, "the configuration says so");
            found.double().is_some()
        };
        assert!(!is_double(&original), "nobody has enrolled yet");
        Machine::identify(&config, &original).unwrap().keep(&config, &original).unwrap();
        for (uuid, id, double) in [
            (FIRMWARE, one, false),
            (other.as_str(), one, true),
            (FIRMWARE, two, true),
            ("", one, false),
            (FIRMWARE, "", false),
            ("", two, true),
        ] {
            assert_eq!(is_double(&machine(dir.path(), uuid, id)), double, "{uuid} {id}");
        }
        // A new mainboard: whoever has put it in has the machine enrol once more.
        let repaired = machine(dir.path(), &other, one);
        Machine::identify(&config, &repaired).unwrap().keep(&config, &repaired).unwrap();
        assert!(!is_double(&repaired) && is_double(&original));
    }

    #[test]
    fn what_a_device_says_of_itself_fits_whatever_the_system_holds() {
        let (dir, config) = config();
        let root = dir.path().join("root");
        write(&root.join("etc/os-release"), "ID=x\nPRETTY_NAME=\"Debian GNU/Linux 12\"\n");
        write(&root.join("proc/sys/kernel/hostname"), "fd-0007\n");
        write(&root.join("sys/class/dmi/id/sys_vendor"), &"ä".repeat(400));
        write(&root.join("sys/class/dmi/id/chassis_type"), "10\n");
        let id = DeviceId::from_bytes([1; 16]);
        let traits = Traits::of(&config, id, &machine_at(&root));
        assert_eq!(traits.operating_system.as_str(), "Debian GNU/Linux 12");
        assert_eq!(traits.device.host_name.as_str(), "fd-0007");
        assert_eq!(traits.manufacturer.as_str().len(), limits::NAME_BYTES);
        assert!(traits.model.is_empty());
        assert_eq!((traits.is_portable, traits.has_tpm), (Some(true), Some(false)));
        write(&root.join("proc/sys/kernel/hostname"), "Jörg's PC_1.\n");
        let odd = Traits::of(&config, id, &machine_at(&root));
        assert_eq!(odd.device.host_name.as_str(), "Jörg-s-PC_1");
    }
}
