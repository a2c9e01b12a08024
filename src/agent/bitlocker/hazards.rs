//! Decides whether the agent may change how a volume is encrypted or unlocked. Escrow and rotation
//! on an encrypted volume need no such permission.

use holdfast_core::domain::VolumeKind;

use super::api::EncryptableVolumes;
use super::drive::Drive;
use crate::VolumeError;
use crate::volume::Demands;

/// The drivers of other disk encryption products, each with its product.
const ENCRYPTION_DRIVERS: [(&str, &str); 5] = [
    ("veracrypt", "VeraCrypt"),
    ("truecrypt", "TrueCrypt"),
    ("MfeEpePc", "Trellix Drive Encryption"),
    ("SafeBoot", "McAfee Endpoint Encryption"),
    ("PGPwded", "Symantec Drive Encryption"),
];
/// The start type of a driver that the boot loader loads (`SERVICE_BOOT_START`). VeraCrypt's driver
/// gets it only for system encryption, so container files do not count.
const BOOT_START: u32 = 0;
/// The values of `MSFT_Disk.BusType` of disks that other machines may need to read.
const DETACHABLE_BUSES: [(u16, &str); 4] =
    [(6, "a Fibre Channel"), (7, "a USB"), (9, "an iSCSI"), (15, "a mounted virtual")];
/// A file that every installation of Windows has.
const SYSTEM_HIVE: &str = r"Windows\System32\config\SYSTEM";

/// The reason why the agent does not enforce the policy on a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Hazard {
    /// No administrator has asked for enforcement.
    #[error(
        "enforcement is off, so the agent only escrows and reports: set the policy rule enforce_on_windows, or run holdfast-agent protect"
    )]
    NotEnforced,
    /// This product encrypts disks of the machine.
    #[error(
        "{0} loads at boot, and BitLocker on top of it can make Windows unbootable: decrypt with that product, and remove it"
    )]
    OtherProduct(&'static str),
    /// Another installation of Windows starts from the volume.
    #[error(
        "it holds another Windows, which would no longer start: protect it from that Windows, or exempt the volume"
    )]
    SecondWindows,
    /// The machine runs Windows Server.
    #[error(
        "this machine is a server, where the agent changes only named volumes: run holdfast-agent protect, or exempt the device"
    )]
    Server,
    /// The volume is on this kind of disk.
    #[error(
        "it is on {0} disk, which other machines could no longer read: run holdfast-agent protect, or exempt the volume"
    )]
    Detachable(&'static str),
}

impl<W: EncryptableVolumes> Drive<'_, W> {
    /// Returns why the policy must not be enforced on this volume; `None` if it may be. Naming a
    /// volume does not permit what would stop a system from starting, because one Group Policy
    /// names the same letters on all machines.
    pub(super) fn hazard(&self, demands: &Demands) -> Result<Option<Hazard>, VolumeError> {
        if !demands.is_requested && demands.rules.enforce_on_windows != Some(true) {
            return Ok(Some(Hazard::NotEnforced));
        }
        for (driver, product) in ENCRYPTION_DRIVERS {
            let start = self.windows.driver_start_type(driver);
            if self.with_context("check for other disk encryption", start)? == Some(BOOT_START) {
                return Ok(Some(Hazard::OtherProduct(product)));
            }
        }
        if self.holds_second_windows()? {
            return Ok(Some(Hazard::SecondWindows));
        }
        if demands.is_requested {
            return Ok(None);
        }
        if self.with_context("read the edition of Windows", self.windows.is_server())? {
            return Ok(Some(Hazard::Server));
        }
        // A removable volume keeps the password with which other machines unlock it.
        if self.kind() == VolumeKind::RemovableData {
            return Ok(None);
        }
        let bus = self.with_context("identify its disk", self.windows.bus_type(self.name()))?;
        let detachable = DETACHABLE_BUSES.into_iter().find(|(number, _)| Some(*number) == bus);
        Ok(detachable.map(|(_, kind)| Hazard::Detachable(kind)))
    }

    /// Returns true if an unlocked data volume has an installation of Windows.
    pub(super) fn holds_second_windows(&self) -> Result<bool, VolumeError> {
        if self.kind() == VolumeKind::OperatingSystem {
            return Ok(false);
        }
        let found = self.windows.has_file(self.name(), SYSTEM_HIVE);
        found.map_err(|error| VolumeError::io("check the volume for another Windows", error))
    }
}
