//! The status of this machine, in plain words: what is protected, what waits, why, and since when.
//!
//! The daemon keeps it in memory for whoever asks, and on disk for whoever asks when no agent runs. It holds no secret.

mod view;

use std::io;
use std::path::{Path, PathBuf};

use holdfast_core::domain::{DeviceId, ProtectorId, Timestamp, VolumeId, VolumeKind};
use holdfast_core::fs::{FileSystem as _, StdFs};
use serde::{Deserialize, Serialize};

use super::keeper::{VolumeReport, Waiting};
use super::ledger::News;
use super::platform;
use super::volume::{Volume, VolumeState};

pub(super) use view::StatusView;

const FORMAT: &str = "holdfast agent status v1";

/// How it stands with a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Standing {
    /// Encrypted, and a key that opens it is escrowed and proven.
    Protected,
    /// Being encrypted, with a key that is escrowed and proven.
    Encrypting,
    /// It stays as it is until the servers have its key.
    WaitingForEscrow,
    /// It is not known what is to open it day to day, or nothing at hand opens it: a person has to say so once.
    WaitingForPerson,
    /// Something about the volume is in the way.
    Blocked,
    /// Something has failed, and is tried again.
    Retrying,
    /// Nobody has told the agent to protect it.
    NotInCare,
}

impl Standing {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Protected => "protected",
            Self::Encrypting => "being encrypted",
            Self::WaitingForEscrow => "waiting for escrow",
            Self::WaitingForPerson => "waiting for a secret",
            Self::Blocked => "blocked",
            Self::Retrying => "retrying",
            Self::NotInCare => "not in care",
        }
    }
}

/// A volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeStatus {
    /// Its device or file.
    pub path: PathBuf,
    /// Its id, once it has one.
    pub volume_id: Option<VolumeId>,
    /// How it stands.
    pub standing: Standing,
    /// Since when, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// The same in a sentence, with the reason.
    pub says: String,
    /// Whether nothing is left to be done with it.
    pub finished: bool,
    /// Why its key can't be replaced without a person; absent if it can.
    pub needs_person: Option<String>,
    /// What was last out of the ordinary with its key, and when.
    pub news: Option<News>,
    /// What opens it besides recovery keys of the agent.
    pub opened_by: Vec<String>,
    /// The id of its key, by whose first eight digits the help desk finds it.
    pub key_id: Option<ProtectorId>,
    /// Version of its key.
    pub version: u32,
    /// When its key was last proven to open it.
    pub proven_at_ms: Option<u64>,
}

/// The device's certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateStatus {
    /// Until when it is valid.
    pub not_after_ms: u64,
}

/// A sealed key in the spool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpooledKey {
    /// The volume that it opens.
    pub volume_id: VolumeId,
    /// Its version.
    pub version: u32,
    /// When it was made, in milliseconds since the Unix epoch.
    pub made_at_ms: u64,
    /// Whether the servers will never take it; otherwise it waits for them.
    pub refused: bool,
}

/// What is in the spool.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpoolStatus {
    /// Sealed keys, oldest first.
    pub keys: Vec<SpooledKey>,
    /// Whether a compliance report waits.
    pub report: bool,
    /// Files that are of no use, with the reason.
    pub damaged: Vec<String>,
}

/// Something that is wrong with the agent itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    /// What it concerns, such as `certificate`.
    pub of: String,
    /// What is wrong, for a person.
    pub what: String,
    /// Since when.
    pub since_ms: u64,
}

/// What is so with this machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    format: String,
    /// When this was so.
    pub as_of_ms: u64,
    /// The device.
    pub device_id: Option<DeviceId>,
    /// Its name.
    pub host_name: String,
    /// Its certificate; without one no server takes anything from it.
    pub certificate: Option<CertificateStatus>,
    /// When a server last answered.
    pub served_at_ms: Option<u64>,
    /// When the agent looks at everything next, if it runs.
    pub next_round_ms: Option<u64>,
    /// What waits.
    pub spool: SpoolStatus,
    /// What is wrong with the agent itself.
    pub faults: Vec<Fault>,
    /// What an administrator should know of this machine, and is no fault: that MBAM's policy is set, as it is while both run side by side.
    pub notice: Option<String>,
    /// The volumes.
    pub volumes: Vec<VolumeStatus>,
}

impl Default for Status {
    fn default() -> Self {
        Self {
            format: FORMAT.to_owned(),
            as_of_ms: 0,
            device_id: None,
            host_name: String::new(),
            certificate: None,
            served_at_ms: None,
            next_round_ms: None,
            spool: SpoolStatus::default(),
            faults: Vec::new(),
            notice: None,
            volumes: Vec::new(),
        }
    }
}

impl Status {
    /// What the last agent has left; `None` if there is nothing, or nothing that can be read.
    pub fn read(state_dir: &Path) -> Option<Self> {
        let text = std::fs::read(file(state_dir)).ok()?;
        serde_json::from_slice(&text).ok().filter(|status: &Self| status.format == FORMAT)
    }

    /// Leaves it for later.
    ///
    /// # Errors
    /// If the disk doesn't take it.
    pub fn write(&self, state_dir: &Path) -> io::Result<()> {
        let text = serde_json::to_vec_pretty(self).map_err(io::Error::other)?;
        StdFs.write_atomically(&file(state_dir), &text)
    }

    /// Notes what is wrong with a part of the agent, or that nothing is. Says whether that is news.
    pub fn fault(&mut self, of: &str, what: Option<String>, now: Timestamp) -> bool {
        let known = self.faults.iter().position(|fault| fault.of == of);
        match (known.and_then(|at| self.faults.get_mut(at)), what) {
            (Some(fault), Some(what)) => {
                // The same trouble in other words (another server was asked first) is no news.
                fault.what = what;
                false
            }
            (None, Some(what)) => {
                self.faults.push(Fault { of: of.to_owned(), what, since_ms: now.as_millis() });
                true
            }
            (Some(_), None) => {
                self.faults.retain(|fault| fault.of != of);
                true
            }
            (None, None) => false,
        }
    }

    /// Takes what a round has found. Answers the volumes that stand otherwise than before.
    pub(super) fn take(
        &mut self,
        reports: &[VolumeReport],
        found: &[Volume],
        now: Timestamp,
    ) -> Vec<VolumeStatus> {
        let before = std::mem::take(&mut self.volumes);
        let cared = reports.iter().map(VolumeStatus::of);
        let in_care = |volume: &&Volume| reports.iter().any(|report| report.path == volume.path);
        let others = found.iter().filter(|volume| !in_care(volume) && is_anybodys(volume));
        self.volumes = cared.chain(others.map(VolumeStatus::not_in_care)).collect();
        let mut changed = Vec::new();
        for volume in &mut self.volumes {
            let is_it = |known: &&VolumeStatus| {
                known.volume_id.is_some() && known.volume_id == volume.volume_id
            };
            let here = || before.iter().find(|known| known.path == volume.path);
            let known = before.iter().find(is_it).or_else(here);
            match known.filter(|known| known.standing == volume.standing) {
                Some(known) => volume.since_ms = known.since_ms,
                None => {
                    volume.since_ms = now.as_millis();
                    changed.push(volume.clone());
                }
            }
        }
        self.as_of_ms = now.as_millis();
        changed
    }

    /// Whether everything that the agent is to protect is.
    pub fn is_well(&self) -> bool {
        let cared =
            |volume: &&VolumeStatus| volume.standing != Standing::NotInCare || !volume.finished;
        // What only a recovery key opens is encrypted, but nobody can use it after a restart.
        let is_well = |volume: &VolumeStatus| {
            volume.standing == Standing::Protected && !volume.opened_by.is_empty()
        };
        self.faults.is_empty() && self.volumes.iter().filter(cared).all(is_well)
    }

    /// The volume at a path, as it was given or as the system calls it.
    pub fn volume(&self, path: &Path) -> Option<&VolumeStatus> {
        let canonical = platform::volume_path(path).unwrap_or_else(|_| path.to_owned());
        let named = self.volumes.iter().find(|one| one.path == canonical || one.path == path);
        // A file that is in use is known by the loop device that shows it.
        let shown = |one: &&VolumeStatus| platform::file_of(&one.path).as_ref() == Some(&canonical);
        // And a drive of Windows by its letter, also if its GUID was given.
        let lasting = |one: &&VolumeStatus| {
            platform::lasting_name(&one.path, one.volume_id).as_ref() == Some(&canonical)
        };
        named.or_else(|| self.volumes.iter().find(|one| shown(one) || lasting(one)))
    }
}

fn file(state_dir: &Path) -> PathBuf {
    state_dir.join("status.json")
}

/// Disks without anything that could be protected (a loop device, a swap area) are left out.
fn is_anybodys(volume: &Volume) -> bool {
    match &volume.state {
        VolumeState::Plain { obstacle } => {
            !matches!(obstacle, Some(super::volume::Obstacle::FileSystem))
        }
        _ => true,
    }
}

impl VolumeStatus {
    fn of(report: &VolumeReport) -> Self {
        let standing = match &report.waiting {
            // Also if it is encrypted: nothing opens it day to day, or its key can't be replaced.
            Waiting::Person(_) => Standing::WaitingForPerson,
            // Likewise: a key that was disclosed opens it until there is room for another one.
            Waiting::Volume(_) => Standing::Blocked,
            // It may be that a disclosed key can't be replaced.
            Waiting::Retry(_) => Standing::Retrying,
            // What waits then is a newer key.
            _ if report.protected => Standing::Protected,
            Waiting::Encryption { .. } => Standing::Encrypting,
            Waiting::Escrow(_) => Standing::WaitingForEscrow,
            Waiting::Nothing | Waiting::Look(_) => Standing::Retrying,
        };
        Self {
            path: report.path.clone(),
            volume_id: report.volume_id,
            standing,
            since_ms: 0,
            says: report.sentence(),
            finished: report.protected && report.waiting == Waiting::Nothing,
            needs_person: report.needs_person.clone(),
            news: report.news.clone(),
            opened_by: report.opened_by.clone(),
            key_id: report.key_id,
            version: report.version,
            proven_at_ms: report.proven_at_ms,
        }
    }

    fn not_in_care(volume: &Volume) -> Self {
        let path = volume.path.display();
        // An agent has protected it. Either this one has lost what it knew, or the disk is another machine's: then its keys are not to be
        // replaced by this one's, unless a person says so.
        let has_key = volume.protectors.iter().any(|protector| protector.own.is_some());
        let is_lost = has_key && volume.kind != VolumeKind::RemovableData;
        let but = if is_lost { ", though it has a recovery key of an agent" } else { "" };
        Self {
            path: volume.path.clone(),
            volume_id: volume.id,
            standing: Standing::NotInCare,
            since_ms: 0,
            says: format!(
                "{path} is not in the agent's care{but}: holdfast-agent protect {path}, or name it in the configuration"
            ),
            finished: !is_lost,
            needs_person: None,
            news: None,
            opened_by: Vec::new(),
            key_id: None,
            version: 0,
            proven_at_ms: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume::{KeyName, Protector, ProtectorType, Standing as KeyStanding};
    use holdfast_core::domain::KeyVersion;

    #[test]
    fn a_machine_is_not_well_while_a_volume_with_a_key_of_an_agent_is_in_nobodys_care() {
        let id = Some(VolumeId::from_bytes([7; 16]));
        let mut volume = Volume::bare("/dev/vdb1".as_ref(), id, VolumeState::Locked);
        let is_well = |volume: &Volume| {
            let volumes = vec![VolumeStatus::not_in_care(volume)];
            Status { volumes, ..Status::default() }.is_well()
        };
        assert!(is_well(&volume), "somebody has encrypted it without the agent");
        let name = KeyName { id: ProtectorId::from_bytes([1; 16]), version: KeyVersion::new(1) };
        let own = Some((name, KeyStanding::Present));
        volume.protectors =
            vec![Protector { kind: ProtectorType::RecoveryKey, own, slot: Some(1) }];
        assert!(!is_well(&volume));
        volume.kind = VolumeKind::RemovableData;
        assert!(is_well(&volume), "whose it is can't be known");
    }

    #[test]
    fn a_machine_is_not_well_while_an_encrypted_volume_waits_for_a_person_or_nothing_opens_it() {
        let report = |waiting, opened_by: &[&str]| VolumeReport {
            path: "/dev/vdb1".into(),
            volume_id: None,
            protected: true,
            key_lost: false,
            key_id: None,
            version: 1,
            proven_at_ms: Some(1),
            opened_by: opened_by.iter().map(|&by| by.to_owned()).collect(),
            needs_person: None,
            news: None,
            waiting,
        };
        let is_well = |report| {
            let volumes = vec![VolumeStatus::of(&report)];
            Status { volumes, ..Status::default() }.is_well()
        };
        assert!(is_well(report(Waiting::Nothing, &["passphrase"])));
        assert!(is_well(report(Waiting::Escrow(None), &["passphrase"])));
        assert!(!is_well(report(Waiting::Person("a secret".to_owned()), &["passphrase"])));
        assert!(!is_well(report(Waiting::Volume("no room".to_owned()), &["passphrase"])));
        for opened_by in [&[][..], &["passphrase"]] {
            assert!(!is_well(report(Waiting::Retry("no TPM2".to_owned()), opened_by)));
        }
    }
}
