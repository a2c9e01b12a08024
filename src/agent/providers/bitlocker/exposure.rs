//! Locates the keys of BitLocker protectors that are stored in files: the key for automatic
//! unlocking, startup keys, and saved recovery passwords.
//!
//! A clear key needs no examination, because Windows reports it as suspended protection.

use holdfast_core::domain::VolumeKind;

use super::api::EncryptableVolumes;
use super::drive::Drive;
use crate::VolumeError;
use crate::volume::{Finding, ProtectorType, Volume, VolumeState};

/// The root directory of a volume that anyone who has the device can read.
struct ReadableRoot {
    volume: String,
    /// The upper-case names of the files, or the reason why they cannot be listed.
    names: Result<Vec<String>, String>,
}

impl ReadableRoot {
    /// Lists the root directory of `drive`, which `volume` describes.
    fn list<W: EncryptableVolumes>(drive: &Drive<'_, W>, volume: &Volume) -> Self {
        let names = match drive.windows.root_file_names(drive.name()) {
            Ok(names) => Ok(names.iter().map(|name| name.to_uppercase()).collect()),
            Err(error) => Err(error.to_string()),
        };
        Self { volume: volume.path.display().to_string(), names }
    }
}

/// Records the findings of all volumes. `volumes` describes `drives`, in the same order.
pub(super) fn examine<W: EncryptableVolumes>(drives: &[Drive<'_, W>], volumes: &mut [Volume]) {
    // An exposed volume also exposes the keys that are stored on it, which can expose further
    // volumes. Repeat until a pass finds no new readable volume.
    loop {
        let roots: Vec<_> = drives
            .iter()
            .zip(&*volumes)
            .filter(|(_, volume)| volume.is_readable_without_secret())
            .map(|(drive, volume)| ReadableRoot::list(drive, volume))
            .collect();

        let system =
            volumes.iter().find(|volume| volume.kind == VolumeKind::OperatingSystem).cloned();
        for (drive, volume) in drives.iter().zip(&mut *volumes) {
            // Skip a volume that is already readable. Keys stored on it would be reported as
            // further findings, which would obscure the original cause.
            if volume.depends_on_unlock_methods()
                && !volume.is_readable_without_secret()
                && let Err(error) = examine_volume(drive, volume, system.as_ref(), &roots)
            {
                let text = format!("its unlock methods could not be examined: {error}");
                volume.add_finding(Finding::unexamined(None, text));
            }
        }

        let readable_count =
            volumes.iter().filter(|volume| volume.is_readable_without_secret()).count();
        if readable_count == roots.len() {
            return;
        }
    }
}

fn examine_volume<W: EncryptableVolumes>(
    drive: &Drive<'_, W>,
    volume: &mut Volume,
    system: Option<&Volume>,
    roots: &[ReadableRoot],
) -> Result<(), VolumeError> {
    volume.note_unknown_protectors();

    let protectors = drive.protectors()?;
    let has_external_key = protectors.iter().any(|protector| protector.is_external_key());
    let is_data = volume.kind != VolumeKind::OperatingSystem;
    if has_external_key
        && is_data
        && let Some(system) = system
        && (system.is_readable_without_secret() || matches!(system.state, VolumeState::Unknown(_)))
        && drive.unlocks_automatically()?
    {
        volume.add_finding(auto_unlock_finding(system));
    }

    for protector in &protectors {
        // Windows names the file of a key or a recovery password after the protector's id.
        let id = protector.id.trim_matches(['{', '}']).to_uppercase();
        let description = protector.describe();
        let needs_file = protector.has_startup_key() || (protector.is_external_key() && !is_data);

        for root in roots {
            let root_volume = &root.volume;
            match root.names.as_ref().map(|names| names.iter().find(|name| name.contains(&id))) {
                Ok(Some(_)) if protector.has_startup_key() => {
                    // The startup key file is readable, so it gives no protection. The protector is
                    // reported with only its remaining factors.
                    let rest = if protector.has_pin() {
                        ProtectorType::TpmPin
                    } else {
                        ProtectorType::Tpm
                    };
                    for listed in &mut volume.protectors {
                        if listed.identity == description.identity {
                            listed.kind = rest.clone();
                        }
                    }
                }
                Ok(Some(name)) => {
                    let text = format!(
                        "the file {name} on {root_volume} unlocks it, and {root_volume} is not \
                         protected: remove the key protector (manage-bde -protectors -delete), or \
                         detach the drive"
                    );
                    volume.add_finding(Finding::exposed(None, text));
                }
                Err(reason) if needs_file => {
                    let text = format!(
                        "{root_volume} could not be searched for its startup key: {reason}"
                    );
                    volume.add_finding(Finding::unexamined(None, text));
                }
                Ok(None) | Err(_) => {}
            }
        }
    }

    Ok(())
}

fn auto_unlock_finding(system: &Volume) -> Finding {
    let system_path = system.path.display();
    let text = format!("the key that unlocks it automatically is stored on {system_path}");

    if system.is_readable_without_secret() {
        let remedy = "protect that volume, or run manage-bde -autounlock -disable";
        Finding::exposed(None, format!("{text}, which is not protected: {remedy}"))
    } else {
        Finding::unexamined(None, format!("{text}, whose state is unknown"))
    }
}
