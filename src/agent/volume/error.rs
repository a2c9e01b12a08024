//! Errors of volume operations, worded for the administrator who has to resolve them.

use std::path::PathBuf;
use std::time::Duration;

use holdfast_core::domain::ProtectorId;

use crate::providers::bitlocker::BitLockerError;
use crate::volume::{EncryptionBlocker, Refusal, Unsupported};

/// An error from a volume operation. The message suggests a remedy, and never contains any part of
/// a secret.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    /// cryptsetup cannot be started, usually because it is not installed.
    #[error(
        "{} can't be started: {source}; install the package cryptsetup-bin, or name the program \
         in the configuration",
        path.display()
    )]
    ToolMissing {
        /// Path of the cryptsetup program that could not be started.
        path: PathBuf,
        /// The I/O error from starting cryptsetup.
        source: std::io::Error,
    },
    /// The installed cryptsetup is too old.
    #[error(
        "{} is version {version}; {needed} or newer is needed: upgrade the package cryptsetup-bin",
        path.display()
    )]
    ToolTooOld {
        /// Path of the outdated cryptsetup program.
        path: PathBuf,
        /// The installed version of cryptsetup.
        version: String,
        /// The minimum version of cryptsetup that the agent requires.
        needed: &'static str,
    },
    /// cryptsetup timed out and was killed, or was asked to terminate if it must not be killed. The
    /// operation may have completed anyway.
    #[error(
        "cryptsetup did not {operation} within {} s and was stopped: is the disk failing?",
        after.as_secs_f32()
    )]
    ToolTimedOut {
        /// The operation that timed out, worded to follow "cryptsetup did not".
        operation: &'static str,
        /// The timeout after which cryptsetup was stopped.
        after: Duration,
    },
    /// An encryption that an earlier agent started has stalled. This agent does not know the
    /// process id, so it cannot stop the process.
    #[error(
        "the cryptsetup process that an earlier agent started to encrypt the volume has reported \
         no progress for more than {} s, and is still running: is the disk failing?",
        after.as_secs_f32()
    )]
    EarlierEncryptionStalled {
        /// The stall timeout that elapsed without any progress of the encryption.
        after: Duration,
    },
    /// cryptsetup produced unexpected output.
    #[error("unexpected output from cryptsetup when asked to {operation}: {reason}")]
    UnexpectedToolOutput {
        /// The operation that cryptsetup was asked to perform, such as "read the header".
        operation: &'static str,
        /// A description of what is wrong with cryptsetup's output.
        reason: String,
    },
    /// cryptsetup failed with an exit code that does not identify the cause.
    #[error("cryptsetup could not {operation} (exit code {code}){}", format_stderr_suffix(stderr))]
    ToolFailed {
        /// The operation that failed, worded to follow "cryptsetup could not".
        operation: &'static str,
        /// cryptsetup's exit code; -1 if a signal terminated it.
        code: i32,
        /// The beginning of cryptsetup's error output, for display.
        stderr: String,
    },
    /// snapd, which manages the key slots of Ubuntu's TPM-backed encryption, failed or refused.
    #[error(
        "snapd manages the keys of {}, and can't change them: {reason}; snapd 2.74 or newer must \
         be running",
        path.display()
    )]
    Snapd {
        /// Path of the volume.
        path: PathBuf,
        /// snapd's error message, or the reason why it could not be called.
        reason: String,
    },
    /// cryptsetup ran out of memory.
    #[error(
        "cryptsetup ran out of memory when asked to {operation}: free some memory, then try again"
    )]
    OutOfMemory {
        /// The operation during which cryptsetup ran out of memory, such as "add a key".
        operation: &'static str,
    },
    /// The passphrase, key file or key unlocks no key slot of the volume.
    #[error(
        "the secret given does not open {}: check it (if it is right, its key slot is damaged)",
        path.display()
    )]
    WrongSecret { path: PathBuf },
    /// A recovery key does not unlock the key slot that it was added to.
    #[error(
        "the recovery key {id} does not open its slot of {}: a new one has to be escrowed",
        path.display()
    )]
    VerificationFailed { id: ProtectorId, path: PathBuf },
    /// The volume does not exist, or access to it is denied.
    #[error("{} does not exist, or can't be opened", path.display())]
    Unreachable { path: PathBuf },
    /// Another program is using the volume.
    #[error("{} is in use by another program: try again when that has finished", path.display())]
    Busy { path: PathBuf },
    /// cryptsetup was killed while it was encrypting an unlocked volume.
    #[error(
        "the encryption of {} was interrupted while it was unlocked (or another program continues \
         it): it resumes after a restart of the machine",
        path.display()
    )]
    EncryptionInterrupted { path: PathBuf },
    /// The volume is of a kind that can't be protected.
    #[error("{}: {reason}", path.display())]
    Unsupported { path: PathBuf, reason: Unsupported },
    /// The volume's LUKS2 header or BitLocker metadata is damaged.
    #[error(
        "the header of {} is damaged: restore it from a backup (cryptsetup luksHeaderRestore) \
         before anything else",
        path.display()
    )]
    Damaged { path: PathBuf },
    /// The volume can't be encrypted in place in its current condition.
    #[error("{}: {blocker}", path.display())]
    Blocked { path: PathBuf, blocker: EncryptionBlocker },
    /// The operation is not possible in the volume's current state.
    #[error("{} is {is}: nothing was changed", path.display())]
    WrongState {
        path: PathBuf,
        /// The volume's current state, worded to follow "is", such as "being encrypted".
        is: &'static str,
    },
    /// All key slots are used, or the key slot area has no space for another one.
    #[error(
        "no key slot of {} is free: remove one that is no longer needed (cryptsetup luksKillSlot)",
        path.display()
    )]
    NoFreeSlot { path: PathBuf },
    /// The header's metadata area has no space for another key.
    #[error(
        "the header of {} has {left} bytes left for the metadata of keys, and another key needs \
         {needed}: remove a key that is no longer needed (cryptsetup luksKillSlot), and only then \
         its token (cryptsetup token remove)",
        path.display()
    )]
    HeaderFull {
        path: PathBuf,
        /// Free bytes in the JSON metadata area of the LUKS2 header.
        left: u64,
        /// Bytes of LUKS2 metadata that another key needs.
        needed: u64,
    },
    /// All LUKS2 tokens are in use.
    #[error(
        "{} has as many tokens as fit: remove a key that is no longer needed (cryptsetup \
         luksKillSlot), and only then its token (cryptsetup token remove)",
        path.display()
    )]
    NoFreeToken { path: PathBuf },
    /// The volume has no key with this id that the agent added.
    #[error("{} has no recovery key {id} of this agent", path.display())]
    NotAgentKey { id: ProtectorId, path: PathBuf },
    /// The removal was refused: a key may be removed only after another key is verified to unlock
    /// the volume.
    #[error("the recovery key {id} of {} can't be removed: {reason}", path.display())]
    RemovalRefused {
        /// Id of the recovery key whose removal was refused.
        id: ProtectorId,
        path: PathBuf,
        /// The reason why the key may not be removed.
        reason: &'static str,
    },
    /// The interrupted encryption recorded for this path belongs to a different volume.
    #[error(
        "the encryption begun on {} can't be finished, since another volume is there now: attach \
         the right one, or remove {} if it is lost",
        path.display(),
        directory.display()
    )]
    StaleAttempt {
        path: PathBuf,
        /// The directory with the saved state of the interrupted encryption.
        directory: PathBuf,
    },
    /// The path now refers to a different volume than the one that was to be protected.
    #[error(
        "{path} holds another volume than the one that the agent was told to protect, and was not \
         changed: to protect this one as well, run holdfast-agent protect {path}",
        path = path.display()
    )]
    Replaced { path: PathBuf },
    /// The TPM can't be set up to unlock the volume.
    #[error("the TPM can't be set up to unlock {}: {reason}", path.display())]
    Tpm { path: PathBuf, reason: String },
    /// One of the agent's secrets can't be saved or read as a systemd credential.
    #[error("the credential {name} can't be {operation}: {reason}")]
    Credential {
        name: String,
        /// The failed operation on the credential, as a past participle that follows "can't be".
        operation: &'static str,
        reason: String,
        /// Whether the TPM is in dictionary-attack lockout, so that a later attempt may succeed.
        is_tpm_lockout: bool,
    },
    /// The recovery key has the format of another encryption system.
    #[error("the recovery key has the format of another system: nothing was changed")]
    WrongKind,
    /// A new PIN is not between this many and 20 digits long.
    #[error("the PIN must consist of {0} to 20 digits")]
    InvalidPin(u32),
    /// A new PIN would be among an attacker's first guesses.
    #[error("the PIN must not be a repetition such as 121212, or a sequence such as 123456")]
    GuessablePin,
    /// A user who wants to replace a PIN has not typed a recovery password of the volume.
    #[error("this is not a current recovery key of this computer: check it, or ask for it again")]
    WrongRecoveryPassword,
    /// The agent must not make the change to this volume.
    #[error("{} is left unchanged: {refusal}", path.display())]
    Refused { path: PathBuf, refusal: Refusal },
    /// A BitLocker operation failed or was refused.
    #[error("{} could not {operation}: {fault}", path.display())]
    BitLocker {
        path: PathBuf,
        /// The BitLocker operation that failed, worded to follow "could not".
        operation: &'static str,
        fault: BitLockerError,
    },
    /// A local file can't be read or written.
    #[error("{operation}: {source}")]
    Io {
        /// The operation or file path that the I/O error concerns.
        operation: String,
        source: std::io::Error,
    },
}

impl VolumeError {
    pub(crate) fn io(operation: impl Into<String>, source: std::io::Error) -> Self {
        Self::Io { operation: operation.into(), source }
    }
}

fn format_stderr_suffix(stderr: &str) -> String {
    if stderr.is_empty() { String::new() } else { format!(": {stderr}") }
}
