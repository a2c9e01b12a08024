//! `Win32_EncryptableVolume` as a trait: one method for each of WMI's that is needed, with the same numbers and strings.
//!
//! There is no rule in it, so that nothing is left untested where it runs on Windows only. What the arguments, results and
//! return values mean is Microsoft's documentation (MicrosoftDocs/win32, `desktop-src/SecProv/`), page by page.

use std::time::Duration;

use holdfast_core::crypto::Secret;
use zeroize::Zeroizing;

use super::code::Fault;

/// An instance of the class, with the properties that are needed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Instance {
    /// `DeviceID`: `\\?\Volume{GUID}\`, the same in `Win32_Volume`.
    pub device_id: String,
    /// `DriveLetter`, such as `C:`; none for a volume without one.
    pub drive_letter: Option<String>,
    /// `VolumeType`: 0 that of Windows, 1 fixed, 2 removable.
    pub volume_type: u32,
    /// `Capacity` of the `Win32_Volume` with this `DeviceID`, in bytes.
    pub capacity: Option<u64>,
}

/// What `GetConversionStatus` says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Conversion {
    /// 0 decrypted, 1 encrypted, 2 being encrypted, 3 being decrypted, 4 and 5 the same and paused.
    pub status: u32,
    /// 0 to 100, rounded.
    pub percentage: u32,
}

/// The volumes of a machine that BitLocker can encrypt. `volume` is always an [`Instance::device_id`], `protector` a
/// `VolumeKeyProtectorID` as Windows gives it.
///
/// Every method may block for seconds, and fails as the page of its namesake says or because WMI does.
#[allow(clippy::missing_errors_doc, reason = "the sentence above holds for all of them")]
pub trait EncryptableVolumes: Send + Sync + 'static {
    /// All instances of the class.
    fn instances(&self) -> Result<Vec<Instance>, Fault>;

    /// How long ago Windows started (`LastBootUpTime` of `Win32_OperatingSystem`).
    fn since_start(&self) -> Result<Duration, Fault>;

    /// 0 unlocked, 1 locked.
    fn get_lock_status(&self, volume: &str) -> Result<u32, Fault>;

    /// How far it is encrypted.
    fn get_conversion_status(&self, volume: &str) -> Result<Conversion, Fault>;

    /// 0 off, 1 on, 2 unknown.
    fn get_protection_status(&self, volume: &str) -> Result<u32, Fault>;

    /// The cipher, by number.
    fn get_encryption_method(&self, volume: &str) -> Result<u32, Fault>;

    /// After how many restarts Windows ends a suspension by itself; 0 for never. Of the volume of Windows only, and only while it is
    /// suspended.
    fn get_suspend_count(&self, volume: &str) -> Result<u32, Fault>;

    /// The ids of all protectors.
    fn get_key_protectors(&self, volume: &str) -> Result<Vec<String>, Fault>;

    /// The type of a protector, by number.
    fn get_key_protector_type(&self, volume: &str, protector: &str) -> Result<u32, Fault>;

    /// The name that whoever added the protector gave it.
    fn get_key_protector_friendly_name(
        &self,
        volume: &str,
        protector: &str,
    ) -> Result<String, Fault>;

    /// The recovery password of a protector.
    fn get_key_protector_numerical_password(
        &self,
        volume: &str,
        protector: &str,
    ) -> Result<Zeroizing<String>, Fault>;

    /// The key package: the volume's key, encrypted by the recovery password of this protector.
    fn get_key_package(&self, volume: &str, protector: &str) -> Result<Secret, Fault>;

    /// Whether a recovery password has the form that Windows wants.
    fn is_numerical_password_valid(&self, volume: &str, password: &str) -> Result<bool, Fault>;

    /// Adds a recovery password; Windows makes its id.
    fn protect_key_with_numerical_password(
        &self,
        volume: &str,
        friendly_name: &str,
        password: &str,
    ) -> Result<String, Fault>;

    /// Lets the TPM unlock the volume of Windows, with the platform validation profile that Group Policy or Windows has chosen.
    fn protect_key_with_tpm(&self, volume: &str, friendly_name: &str) -> Result<String, Fault>;

    /// Adds an external key that Windows makes.
    fn protect_key_with_external_key(
        &self,
        volume: &str,
        friendly_name: &str,
    ) -> Result<String, Fault>;

    /// Whether an external key of this data volume is kept on the volume of Windows.
    fn is_auto_unlock_enabled(&self, volume: &str) -> Result<bool, Fault>;

    /// Keeps an external key on the volume of Windows, so that this volume is unlocked with it.
    fn enable_auto_unlock(&self, volume: &str, protector: &str) -> Result<(), Fault>;

    /// Removes a protector.
    fn delete_key_protector(&self, volume: &str, protector: &str) -> Result<(), Fault>;

    /// Begins to encrypt, or goes on. Returns at once.
    fn encrypt(&self, volume: &str, method: u32, flags: u32) -> Result<(), Fault>;

    /// Goes on with what is paused.
    fn resume_conversion(&self, volume: &str) -> Result<(), Fault>;

    /// Takes the key off the disk that lies there in the clear while protection is suspended.
    fn enable_key_protectors(&self, volume: &str) -> Result<(), Fault>;
}
