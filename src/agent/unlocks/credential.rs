//! Secrets of the agent's own on disk: systemd's encrypted credentials, which only this machine can open.
//!
//! Secrets go to systemd-creds and come from it through pipes. A file has mode 0400 and says beside the sealed bytes what they
//! are; nothing in it is secret.

use std::fs::{DirBuilder, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_core::crypto::Secret;
use holdfast_core::domain::{KeyVersion, ProtectorId, VolumeId};
use holdfast_core::fs::parent;
use serde::{Deserialize, Serialize};

use super::held::Content;
use super::{SealWith, UnlockOptions};
use crate::VolumeError;
use crate::luks2::{Program, TPM2_PCRS, lies_encrypted};
use crate::volume::KeyName;

const FORMAT: &str = "holdfast agent credential v1";
/// Largest file that is read, in bytes.
const FILE_BYTES: u64 = 1024 * 1024;
/// The machine's key, from which systemd-creds derives where there is no TPM.
const HOST_KEY: &str = "/var/lib/systemd/credential.secret";
/// What is sealed and opened to see whether that works.
const PROBE: &[u8] = b"probe";

/// What a credential is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The agent's own key of a volume. It is there for years.
    Admin,
    /// The only key of a volume that is being encrypted. It is there for hours, and replaced afterwards.
    Kept,
    /// What a person has given for a volume that waits for servers. It is there for as long as these are away.
    Given,
}

impl Purpose {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Admin => "admin",
            Self::Kept => "kept",
            Self::Given => "given",
        }
    }
}

/// By what a credential is sealed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Means {
    Tpm2,
    Host,
}

impl Means {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Tpm2 => "tpm2",
            Self::Host => "host",
        }
    }
}

/// What opens the volume day to day once it is encrypted, in a credential of [`Purpose::Kept`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Behind {
    /// A secret, which stands behind the key.
    Secret,
    /// The TPM.
    Tpm2,
}

/// What is known of a volume beside its key, in a credential of [`Purpose::Kept`].
#[derive(Debug, Default)]
pub(super) struct About {
    pub(super) behind: Option<Behind>,
    /// What the volume held when that was given for it, and holds once it is encrypted.
    pub(super) contents: Vec<Content>,
}

/// A credential as its file has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Credential {
    format: String,
    volume: VolumeId,
    key: ProtectorId,
    version: KeyVersion,
    pub(super) behind: Option<Behind>,
    #[serde(default)]
    pub(super) contents: Vec<Content>,
    sealed_with: Means,
    /// As `systemd-creds decrypt` takes it.
    sealed: String,
}

impl Credential {
    pub(super) const fn name(&self) -> KeyName {
        KeyName { id: self.key, version: self.version }
    }
}

/// The credentials of this machine.
pub(super) struct Credentials {
    options: UnlockOptions,
}

impl Credentials {
    pub(super) const fn new(options: UnlockOptions) -> Self {
        Self { options }
    }

    /// How long one call of a program, or one look at a disk, may take.
    pub(super) const fn deadline(&self) -> Duration {
        self.options.deadline
    }

    fn path(&self, purpose: Purpose, volume: VolumeId) -> PathBuf {
        self.options.directory.join(format!("{volume}.{}", purpose.as_str()))
    }

    pub(super) fn has_tpm(&self) -> bool {
        let devices = self.options.kernel.sys.join("class/tpmrm");
        self.options.tpm2_device != "auto"
            || std::fs::read_dir(devices).is_ok_and(|mut devices| devices.next().is_some())
    }

    /// By what a credential can be sealed, the best first; or why it can't, for a person.
    pub(super) fn means(&self, purpose: Purpose) -> Result<Vec<Means>, String> {
        if !self.options.systemd_creds.exists() {
            let program = self.options.systemd_creds.display();
            return Err(format!(
                "{program} is not installed, and the agent needs it to save a key of its own"
            ));
        }
        let host_is_safe = || {
            lies_encrypted(&self.options.kernel, Path::new(HOST_KEY)).unwrap_or_else(|error| {
                tracing::debug!(%error, "can't tell whether the host key is on an encrypted disk");
                false
            })
        };
        match (self.options.seal_with, purpose) {
            (SealWith::Never, _) => {
                Err("the configuration forbids the agent a key of its own".to_owned())
            }
            (SealWith::Tpm2, _) if self.has_tpm() => Ok(vec![Means::Tpm2]),
            (SealWith::Tpm2, _) => {
                Err("the agent may only save a key of its own with a TPM2, and there is none"
                    .to_owned())
            }
            (SealWith::Host, _) => Ok(vec![Means::Host]),
            (SealWith::Auto, _) => {
                let mut means = Vec::new();
                if self.has_tpm() {
                    means.push(Means::Tpm2);
                }
                // What is on the disk for some hours beside data that is not encrypted yet gives away little.
                if purpose == Purpose::Kept || host_is_safe() {
                    means.push(Means::Host);
                }
                if means.is_empty() {
                    return Err("the agent can't save a key of its own safely: there is no TPM2, and the machine's key is on a disk that is not encrypted".to_owned());
                }
                Ok(means)
            }
        }
    }

    /// The credential of a volume, if there is one.
    pub(super) fn find(
        &self,
        purpose: Purpose,
        volume: VolumeId,
    ) -> Result<Option<Credential>, VolumeError> {
        let path = self.path(purpose, volume);
        let read = || -> io::Result<Option<Credential>> {
            let length = match path.metadata() {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
                other => other?.len(),
            };
            if length > FILE_BYTES {
                return Err(io::Error::other(format!("it has {length} bytes")));
            }
            let credential: Credential = serde_json::from_slice(&std::fs::read(&path)?)?;
            if credential.format != FORMAT || credential.volume != volume {
                return Err(io::Error::other("it is of another format or volume"));
            }
            Ok(Some(credential))
        };
        read().map_err(|error| failed(purpose, volume, "read", error.to_string()))
    }

    /// Seals a secret and keeps it, in the place of one that is there.
    pub(super) async fn keep(
        &self,
        purpose: Purpose,
        volume: VolumeId,
        name: KeyName,
        (secret, about): (&[u8], About),
    ) -> Result<(), VolumeError> {
        let means = self.means(purpose).map_err(|why| failed(purpose, volume, "kept", why))?;
        let mut outcome = Err("there is no way".to_owned());
        for means in means {
            let with = self.sealing(means);
            outcome = self.call("encrypt", purpose, volume, &with, secret).await;
            let Ok(sealed) = &outcome else { continue };
            let sealed = std::str::from_utf8(sealed).map_err(|error| error.to_string());
            let sealed = sealed.map_err(|why| failed(purpose, volume, "kept", why))?;
            let credential = Credential {
                format: FORMAT.to_owned(),
                volume,
                key: name.id,
                version: name.version,
                behind: about.behind,
                contents: about.contents,
                sealed_with: means,
                sealed: sealed.split_whitespace().collect(),
            };
            let written = write(&self.path(purpose, volume), &credential);
            return written.map_err(|error| failed(purpose, volume, "kept", error.to_string()));
        }
        outcome.map(drop).map_err(|why| failed(purpose, volume, "kept", why))
    }

    /// The secret of a credential.
    pub(super) async fn open(
        &self,
        purpose: Purpose,
        credential: &Credential,
    ) -> Result<Secret, VolumeError> {
        let volume = credential.volume;
        let sealed = credential.sealed.as_bytes();
        let with = self.opening(credential.sealed_with);
        let opened = self.call("decrypt", purpose, volume, &with, sealed).await;
        opened.map(Secret::from).map_err(|why| failed(purpose, volume, "opened", why))
    }

    /// Whether this machine opens now what it seals now by the means of this credential. If it does, and the credential stays shut,
    /// then that was sealed by another TPM or machine's key. systemd-creds itself says so in words alone.
    pub(super) async fn can_open_others(&self, purpose: Purpose, credential: &Credential) -> bool {
        let (volume, means) = (credential.volume, credential.sealed_with);
        let with = self.sealing(means);
        let Ok(sealed) = self.call("encrypt", purpose, volume, &with, PROBE).await else {
            return false;
        };
        let opened = self.call("decrypt", purpose, volume, &self.opening(means), &sealed).await;
        opened.is_ok_and(|opened| *opened == PROBE)
    }

    /// Whether the TPM2 seals something. That there is one is not enough: systemd needs libraries for it, and does without where they are
    /// missing.
    pub(super) async fn try_tpm(&self) -> Result<(), String> {
        if !self.has_tpm() {
            return Err("this machine has no TPM2".to_owned());
        }
        let (purpose, nobodys) = (Purpose::Kept, VolumeId::from_bytes([0; 16]));
        let with = self.sealing(Means::Tpm2);
        self.call("encrypt", purpose, nobodys, &with, PROBE).await.map(drop)
    }

    /// Overwrites a credential and removes it.
    pub(super) fn wipe(&self, purpose: Purpose, volume: VolumeId) -> Result<(), VolumeError> {
        let path = self.path(purpose, volume);
        let wipe = || {
            let length = match path.metadata() {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                other => usize::try_from(other?.len()).map_err(io::Error::other)?,
            };
            std::fs::set_permissions(&path, Permissions::from_mode(0o600))?;
            let mut file = File::options().write(true).open(&path)?;
            file.write_all(&vec![0; length])?;
            file.sync_all()?;
            std::fs::remove_file(&path)?;
            File::open(parent(&path))?.sync_all()
        };
        wipe().map_err(|error: io::Error| failed(purpose, volume, "wiped", error.to_string()))
    }

    fn sealing(&self, means: Means) -> [String; 3] {
        [format!("--with-key={}", means.as_str()), self.tpm(), TPM2_PCRS.to_owned()]
    }

    /// The PCRs stand in what was sealed.
    fn opening(&self, means: Means) -> Vec<String> {
        match means {
            Means::Tpm2 => vec![self.tpm()],
            Means::Host => Vec::new(),
        }
    }

    fn tpm(&self) -> String {
        format!("--tpm2-device={}", self.options.tpm2_device)
    }

    async fn call(
        &self,
        verb: &str,
        purpose: Purpose,
        volume: VolumeId,
        with: &[String],
        input: &[u8],
    ) -> Result<zeroize::Zeroizing<Vec<u8>>, String> {
        // The name is part of what is sealed: no credential can take the place of another.
        let name = format!("--name=holdfast-{}-{volume}", purpose.as_str());
        let mut args = vec![verb.into(), name.into()];
        args.extend(with.iter().map(Into::into));
        args.extend(["-".into(), "-".into()]);
        let (path, deadline) = (&self.options.systemd_creds, self.options.deadline);
        Program { path, deadline }.run(&args, input).await
    }
}

fn failed(purpose: Purpose, volume: VolumeId, what: &'static str, why: String) -> VolumeError {
    VolumeError::Credential { name: format!("{volume}.{}", purpose.as_str()), what, why }
}

/// After a power cut there is the one before or this one.
fn write(path: &Path, credential: &Credential) -> io::Result<()> {
    let directory = parent(path);
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let mut file = tempfile::NamedTempFile::new_in(directory)?;
    file.write_all(serde_json::to_string_pretty(credential)?.as_bytes())?;
    file.as_file().set_permissions(Permissions::from_mode(0o400))?;
    file.as_file().sync_all()?;
    file.persist(path).map_err(|error| error.error)?;
    File::open(directory)?.sync_all()?;
    File::open(parent(directory))?.sync_all()
}
