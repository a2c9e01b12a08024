//! Restricts a directory on Windows to SYSTEM and administrators.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::windows::fs::OpenOptionsExt as _;
use std::path::{Component, Path};

use windows_permissions::constants::{SeObjectType, SecurityInformation};
use windows_permissions::utilities::current_process_sid;
use windows_permissions::wrappers::{
    ConvertSecurityDescriptorToStringSecurityDescriptor, ConvertSidToStringSid, GetSecurityInfo,
    SetSecurityInfo,
};
use windows_permissions::{LocalBox, SecurityDescriptor};

/// The security descriptor of a private directory, in SDDL: owned by Administrators, with full
/// control for them and SYSTEM that the contents inherit, and no inheritance from the parent
/// directory.
const ACCESS: &str = "O:BAD:P(A;OICI;FA;;;SY)(A;OICI;FA;;;BA)";
/// The SIDs of SYSTEM and the Administrators group.
const MASTERS: [&str; 2] = ["S-1-5-18", "S-1-5-32-544"];

/// The access rights with which a directory is opened to check and replace its ACL: `READ_CONTROL`,
/// `WRITE_DAC`, `WRITE_OWNER` and `FILE_READ_ATTRIBUTES`, plus `FILE_LIST_DIRECTORY` because the
/// contents inherit the ACL.
const LOOK_AND_RESTRICT: u32 = 0x000E_0081;
/// The access right with which the owner of a file is read (`READ_CONTROL`).
const READ_OWNER: u32 = 0x0002_0000;
/// The flags that open a directory itself: `FILE_FLAG_BACKUP_SEMANTICS`, which is required to open
/// a directory, and `FILE_FLAG_OPEN_REPARSE_POINT`, so that links are not followed.
const DIRECTORY_ITSELF: u32 = 0x0220_0000;

/// Applies the restrictive ACL to a directory.
///
/// Under `C:\ProgramData`, any user can create the directory before the agent does. An owner can
/// always regain access, so a directory owned by another user is rejected. A link is rejected too,
/// because that user could use it to have another directory locked down. A directory that is
/// probably shared, such as `C:\ProgramData` itself, is also rejected.
///
/// While the directory inherits its ACL, users can also add files to it, such as a configuration
/// that names their own servers. The directory is therefore rejected if it contains another user's
/// file.
pub(super) fn restrict(directory: &Path) -> io::Result<()> {
    let depth = directory.components().filter(|part| matches!(part, Component::Normal(_))).count();
    if depth < 2 {
        return Err(refused(
            "restricting it would lock out all other users: specify a subdirectory",
        ));
    }

    let mut options = File::options();
    options.access_mode(LOOK_AND_RESTRICT).custom_flags(DIRECTORY_ITSELF);
    // Use one handle for the check and the change, so that swapping the path in between has no
    // effect.
    let mut handle = options.open(directory)?;
    if handle.metadata()?.is_symlink() {
        return Err(refused("it is a link: name the directory itself"));
    }

    let kind = SeObjectType::SE_FILE_OBJECT;
    let old_descriptor = GetSecurityInfo(&handle, kind, SecurityInformation::Dacl)?;
    let owner = owner_of(&handle)?;

    let mut changed_parts = SecurityInformation::Dacl | SecurityInformation::ProtectedDacl;
    if !is_master(&owner) {
        refuse_other_user("it", &owner)?;
        // The current administrator has just created the directory. Change its owner, because the
        // service runs as SYSTEM and would reject a directory owned by that user.
        changed_parts |= SecurityInformation::Owner;
    }

    let old_sddl = ConvertSecurityDescriptorToStringSecurityDescriptor(
        &old_descriptor,
        SecurityInformation::Dacl,
    )?;
    let access: LocalBox<SecurityDescriptor> = ACCESS.parse()?;
    SetSecurityInfo(&mut handle, kind, changed_parts, access.owner(), None, access.dacl(), None)?;

    // `D:P` marks a protected ACL. If the directory did not inherit its ACL before this call, its
    // contents need no check.
    if old_sddl.to_string_lossy().starts_with("D:P") {
        return Ok(());
    }

    // Check the contents only after the new ACL is in place, so that no user can add a file after
    // the check.
    if let Err(error) = check_contents(directory) {
        // Restore the old ACL. With the protected ACL left in place, the next attempt would skip
        // this check.
        let changed_parts = SecurityInformation::Dacl | SecurityInformation::UnprotectedDacl;
        SetSecurityInfo(&mut handle, kind, changed_parts, None, None, old_descriptor.dacl(), None)?;
        return Err(error);
    }

    Ok(())
}

/// Fails if an entry of the directory belongs to another user.
fn check_contents(directory: &Path) -> io::Result<()> {
    let mut options = File::options();
    options.access_mode(READ_OWNER).custom_flags(DIRECTORY_ITSELF);

    for entry in directory.read_dir()? {
        let path = entry?.path();
        let owner = match options.open(&path) {
            // Another agent process has just renamed a temporary file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
            Ok(file) => owner_of(&file)?,
        };
        if !is_master(&owner) {
            refuse_other_user(&path.to_string_lossy(), &owner)?;
        }
    }

    Ok(())
}

/// Returns the SID of the file's owner, as text.
fn owner_of(file: &File) -> io::Result<OsString> {
    let descriptor =
        GetSecurityInfo(file, SeObjectType::SE_FILE_OBJECT, SecurityInformation::Owner)?;
    let Some(owner) = descriptor.owner() else { return Ok(OsString::new()) };
    ConvertSidToStringSid(owner)
}

fn is_master(owner: &OsStr) -> bool {
    MASTERS.iter().any(|master| owner == *master)
}

/// Fails unless the owner is the user of this process.
fn refuse_other_user(name: &str, owner: &OsStr) -> io::Result<()> {
    let process_sid = current_process_sid()?;
    if ConvertSidToStringSid(&process_sid)? == owner {
        return Ok(());
    }

    let owner = owner.display();
    Err(refused(format!(
        "{name} belongs to {owner}, who could have put anything there: check it, then remove it"
    )))
}

fn refused(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, reason.into())
}
