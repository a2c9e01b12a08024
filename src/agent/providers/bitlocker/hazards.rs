//! Detects the circumstances in which a change of a volume can harm another system.

use holdfast_core::domain::VolumeKind;

use super::api::EncryptableVolumes;
use super::drive::Drive;
use crate::VolumeError;
use crate::volume::{Change, Demands, HazardKind, Refusal};

/// The drivers of other disk encryption products, each with its product.
const ENCRYPTION_DRIVERS: [(&str, &str); 5] = [
    ("veracrypt", "VeraCrypt"),
    ("truecrypt", "TrueCrypt"),
    ("MfeEpePc", "Trellix Drive Encryption"),
    ("SafeBoot", "McAfee Endpoint Encryption"),
    ("PGPwded", "Symantec Drive Encryption"),
];
/// The start type of a driver that the boot loader loads (`SERVICE_BOOT_START`). VeraCrypt's driver
/// has this start type only for system encryption, so a VeraCrypt that is used only for container
/// files is not a hazard.
const BOOT_START: u32 = 0;
/// The values of `MSFT_Disk.BusType` of disks that other machines may need to read.
const DETACHABLE_BUSES: [(u16, &str); 4] =
    [(6, "a Fibre Channel"), (7, "a USB"), (9, "an iSCSI"), (15, "a mounted virtual")];
/// A file that every installation of Windows has.
const SYSTEM_HIVE: &str = r"Windows\System32\config\SYSTEM";

impl<W: EncryptableVolumes> Drive<'_, W> {
    /// Checks that a change may be made to this volume.
    pub(super) fn check_change(
        &self,
        change: Change,
        demands: &Demands,
    ) -> Result<(), VolumeError> {
        change.check(self.path(), demands, |kind| self.find_hazard(kind))
    }

    fn find_hazard(&self, kind: HazardKind) -> Result<Option<Refusal>, VolumeError> {
        Ok(match kind {
            HazardKind::OtherProduct => self.find_other_product()?.map(Refusal::OtherProduct),
            HazardKind::SecondWindows => {
                self.holds_second_windows()?.then_some(Refusal::SecondWindows)
            }
            HazardKind::Server => self
                .with_context("read the edition of Windows", self.windows.is_server())?
                .then_some(Refusal::Server),
            HazardKind::Detachable => self.find_detachable_disk()?.map(Refusal::Detachable),
        })
    }

    /// Returns the name of another product that encrypts disks of the machine.
    fn find_other_product(&self) -> Result<Option<&'static str>, VolumeError> {
        for (driver, product) in ENCRYPTION_DRIVERS {
            let start = self.windows.driver_start_type(driver);
            if self.with_context("check for other disk encryption", start)? == Some(BOOT_START) {
                return Ok(Some(product));
            }
        }

        Ok(None)
    }

    /// Returns the kind of the disk if the volume counts as fixed, but can be detached.
    fn find_detachable_disk(&self) -> Result<Option<&'static str>, VolumeError> {
        // Being detachable is no hazard for a removable volume, because it keeps the password with
        // which other machines unlock it.
        if self.kind() == VolumeKind::RemovableData {
            return Ok(None);
        }

        let bus = self.with_context("identify its disk", self.windows.bus_type(self.name()))?;
        Ok(DETACHABLE_BUSES
            .into_iter()
            .find(|(number, _)| Some(*number) == bus)
            .map(|(_, kind)| kind))
    }

    /// Returns true if an unlocked data volume has an installation of Windows.
    fn holds_second_windows(&self) -> Result<bool, VolumeError> {
        if self.kind() == VolumeKind::OperatingSystem {
            return Ok(false);
        }

        self.windows
            .has_file(self.name(), SYSTEM_HIVE)
            .map_err(|error| VolumeError::io("check the volume for another Windows", error))
    }
}
