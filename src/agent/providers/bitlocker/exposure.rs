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

/// Records the findings of all volumes. `volumes` describes `drives`, in the same order.
pub(super) fn examine<W: EncryptableVolumes>(drives: &[Drive<'_, W>], volumes: &mut [Volume]) {
    // A volume with an exposed key exposes the keys that are stored on it.
    loop {
        let readable =
            drives.iter().zip(&*volumes).filter(|(_, volume)| volume.is_readable_without_secret());
        let list = |(drive, volume): (&Drive<'_, W>, &Volume)| ReadableRoot {
            volume: volume.path.display().to_string(),
            names: match drive.windows.root_file_names(drive.name()) {
                Ok(names) => Ok(names.iter().map(|name| name.to_uppercase()).collect()),
                Err(error) => Err(error.to_string()),
            },
        };
        let roots: Vec<_> = readable.map(list).collect();

        let system =
            volumes.iter().find(|volume| volume.kind == VolumeKind::OperatingSystem).cloned();
        for (drive, volume) in drives.iter().zip(&mut *volumes) {
            // A further finding would hide the cause behind its effect.
            if volume.depends_on_unlock_methods()
                && !volume.is_readable_without_secret()
                && let Err(error) = examine_volume(drive, volume, system.as_ref(), &roots)
            {
                let text = format!("its unlock methods could not be examined: {error}");
                volume.add_finding(Finding::unexamined(None, text));
            }
        }

        if volumes.iter().filter(|volume| volume.is_readable_without_secret()).count()
            == roots.len()
        {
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
    let is_doubtful = |system: &&Volume| {
        system.is_readable_without_secret() || matches!(system.state, VolumeState::Unknown(_))
    };
    if has_external_key
        && is_data
        && let Some(system) = system.filter(is_doubtful)
        && drive.unlocks_automatically()?
    {
        volume.add_finding(auto_unlock_finding(system));
    }

    for protector in &protectors {
        // Windows names the file of a key or a recovery password after the protector's id.
        let id = protector.id.trim_matches(['{', '}']).to_uppercase();
        let described = protector.describe();
        let needs_file = protector.has_startup_key() || (protector.is_external_key() && !is_data);

        for root in roots {
            let root_volume = &root.volume;
            match root.names.as_ref().map(|names| names.iter().find(|name| name.contains(&id))) {
                Ok(Some(_)) if protector.has_startup_key() => {
                    // The startup key adds nothing to the protector's other factors.
                    let rest = if protector.has_pin() {
                        ProtectorType::TpmPin
                    } else {
                        ProtectorType::Tpm
                    };
                    for listed in &mut volume.protectors {
                        if listed.identity == described.identity {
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
