//! The root key's file. Servers and operators have one, and neither works on Windows, where a file has no mode to be held to.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use zeroize::Zeroizing;

use super::{ROOT_KEY_PREFIX, RootKey};
use crate::crypto::{CryptoError, RootKeyFault};
use crate::fs::text;

/// Longest file that may hold a root key, in bytes.
const FILE_BYTES: u64 = 1024;

// Of the extended attribute that holds an access control list (linux/posix_acl_xattr.h).
pub(super) const ACL_VERSION: [u8; 4] = [2, 0, 0, 0];
pub(super) const ACL_OWNER: u8 = 0x01;
pub(super) const ACL_USER: u8 = 0x02;
pub(super) const ACL_MASK: u8 = 0x10;
pub(super) const ACL_READ: u8 = 4;
/// Most entries of a list that is looked at.
pub(super) const ACL_ENTRIES: usize = 8;

impl RootKey {
    /// Reads it from a file: mode 0400, outside the data directory.
    ///
    /// # Errors
    /// [`CryptoError::RootKeyFile`] names the file and says what is wrong with it.
    pub fn load(path: &Path, data_directory: &Path) -> Result<Self, CryptoError> {
        Self::read(path, Some(data_directory))
            .map_err(|fault| CryptoError::RootKeyFile { path: path.to_owned(), fault })
    }

    /// The same on a machine that is no server, and has no data directory.
    ///
    /// # Errors
    /// As [`RootKey::load`].
    pub fn load_elsewhere(path: &Path) -> Result<Self, CryptoError> {
        Self::read(path, None)
            .map_err(|fault| CryptoError::RootKeyFile { path: path.to_owned(), fault })
    }

    fn read(path: &Path, data_directory: Option<&Path>) -> Result<Self, RootKeyFault> {
        // O_NONBLOCK: a named pipe in its place must not hang the start.
        let nonblock = rustix::fs::OFlags::NONBLOCK.bits().cast_signed();
        let file = OpenOptions::new()
            .read(true)
            .custom_flags(nonblock)
            .open(path)
            .map_err(RootKeyFault::Io)?;
        let metadata = file.metadata().map_err(RootKeyFault::Io)?;
        if !metadata.is_file() {
            return Err(RootKeyFault::NotAFile);
        }
        let mode = metadata.permissions().mode() & 0o7777;
        if mode != 0o400 && !(mode == 0o440 && is_for_one_user(&file)) {
            return Err(RootKeyFault::Mode(mode));
        }
        // By its real place: a link from elsewhere into the data directory is no better.
        let place = path.canonicalize().map_err(RootKeyFault::Io)?;
        if let Some(Ok(data)) = data_directory.map(Path::canonicalize)
            && place.starts_with(data)
        {
            return Err(RootKeyFault::InsideDataDirectory);
        }
        Self::parse(&text::read_from(file, FILE_BYTES).map_err(RootKeyFault::Io)?)
    }

    fn parse(text: &str) -> Result<Self, RootKeyFault> {
        let digits = text.trim().strip_prefix(ROOT_KEY_PREFIX).ok_or(RootKeyFault::Content)?;
        let mut bytes = Zeroizing::new([0; 32]);
        hex::decode_to_slice(digits, bytes.as_mut()).map_err(|_| RootKeyFault::Content)?;
        Ok(Self(bytes))
    }
}

/// Whether the group's bits of a file's mode are no group's, but the upper bound of an access control list (acl(5)) that lets one
/// more user read it and nobody else. So systemd hands a credential to the user of a service.
fn is_for_one_user(file: &File) -> bool {
    let mut list = [0; 4 + 8 * ACL_ENTRIES];
    let Ok(length) = rustix::fs::fgetxattr(file, "system.posix_acl_access", &mut list) else {
        return false;
    };
    let Some((&ACL_VERSION, entries)) = list.get(..length).and_then(<[u8]>::split_first_chunk::<4>)
    else {
        return false;
    };
    let mut users = 0;
    for entry in entries.chunks(8) {
        // What it is about, and what that may do: two little-endian numbers of two bytes, and an id.
        let Some(&[tag, 0, may, 0]) = entry.first_chunk::<4>() else { return false };
        match tag {
            ACL_OWNER | ACL_MASK => {}
            ACL_USER if may == ACL_READ => users += 1,
            _ if may == 0 => {}
            _ => return false,
        }
    }
    users == 1
}
