//! Finds data on disks from which nothing is mounted, because a thief can read unmounted data too.
//!
//! The signatures and partition types come from `blkid`, which reads the disk and no cache.

use std::path::Path;

use super::Luks2;
use super::disks::{Disk, Signature, unmounted_name};
use super::run::{self, Call};
use crate::platform::timeouts::IO_TIMEOUT;
use crate::volume::{Volume, VolumeState};

/// The GPT and MBR types of partitions from which a machine boots: EFI system, XBOOTLDR, Windows
/// recovery, and Microsoft reserved.
const BOOT_PARTITION_TYPES: [&str; 7] = [
    "c12a7328-f81f-11d2-ba4b-00a0c93ec93b",
    "0xef",
    "bc13c2ff-59e6-4262-a352-b275fd6f7172",
    "0xea",
    "de94bba4-06d1-4d40-a16a-bfd50179d6ac",
    "0x27",
    "e3c9e316-0b5c-4db8-817d-f92df00215ae",
];
/// The exit code with which `blkid` reports that it has found nothing.
const NOTHING_FOUND: i32 = 2;

impl Luks2 {
    /// Names a volume that has neither an id nor a mount point. The name takes the place of the
    /// mount point, so that the volume is reported. Empty disks, boot partitions and read-only
    /// images are not named.
    pub(super) async fn name_unmounted_data(&self, disk: &Disk, volume: &mut Volume) {
        if !disk.is_unassessed || volume.id.is_some() {
            return;
        }

        let tags = self.run_blkid(&disk.path).await;
        let find_tag = |name: &str| tag_value(tags.as_deref().ok()?, name);

        let device = disk.path.file_name().unwrap_or_default().to_string_lossy();
        // The partitions inside a logical volume, such as a virtual machine's disk, have no devices
        // of their own. The partition table therefore counts as the logical volume's content.
        let is_logical = device.starts_with("dm-") || device.starts_with("zd");
        let content = match find_tag("TYPE") {
            None if is_logical => find_tag("PTTYPE"),
            file_system => file_system,
        };
        let is_boot =
            find_tag("PART_ENTRY_TYPE").is_some_and(|kind| BOOT_PARTITION_TYPES.contains(&kind));

        if matches!(volume.state, VolumeState::Plain { .. }) {
            if let Err(reason) = &tags {
                volume.state = VolumeState::Unknown(reason.clone());
            } else {
                if is_boot && !disk.removable {
                    return;
                }

                let Some(name) = content else { return };
                match Signature::of(name) {
                    Signature::Image => return,
                    Signature::Plaintext => {}
                    Signature::Other => {
                        volume.state = VolumeState::Unknown(format!(
                            "it holds {name} data that is not in use, so the agent cannot tell \
                             whether it is encrypted: activate it, erase it or exempt it"
                        ));
                    }
                }
            }
        }

        // The volume's id is derived from this name, so a UUID is preferred to the kernel's device
        // name, which changes between boots.
        let identity = find_tag("UUID").or_else(|| find_tag("PART_ENTRY_UUID")).unwrap_or(&device);
        let name = match content {
            Some(content) => format!("{content} {identity}"),
            None => identity.to_owned(),
        };
        volume.mount_points = vec![unmounted_name(&name)];
    }

    /// Returns the `NAME=value` lines that describe a device, or the reason for a failure.
    async fn run_blkid(&self, device: &Path) -> Result<String, String> {
        let program = self.options.kernel.program("blkid");
        let args = ["--probe".into(), "--output=export".into(), device.as_os_str().to_owned()];
        let directory = Path::new("/");
        let deadline = self.options.deadline.min(IO_TIMEOUT);
        let call =
            Call { program: &program, args: &args, input: &[], file: None, directory, deadline };

        let reason = match run::run(&call).await {
            Ok(answer) if answer.code == 0 => {
                return Ok(String::from_utf8_lossy(&answer.output).into_owned());
            }
            Ok(answer) if answer.code == NOTHING_FOUND && answer.stderr.is_empty() => {
                return Ok(String::new());
            }
            Ok(answer) => format!("it exited with code {}: {}", answer.code, answer.stderr),
            Err(error) => error.to_string(),
        };
        Err(format!("blkid cannot tell whether the disk holds data: {reason}"))
    }
}

/// Returns the value of a tag in the output of `blkid`.
fn tag_value<'a>(output: &'a str, name: &str) -> Option<&'a str> {
    output
        .lines()
        .filter_map(|line| line.split_once('='))
        .find(|(key, _)| *key == name)
        .map(|(_, value)| value)
}
