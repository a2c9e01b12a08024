//! Restricts a directory on Windows to SYSTEM and administrators.

use std::fs::File;
use std::io;
use std::os::windows::fs::OpenOptionsExt as _;
use std::path::{Component, Path};

use windows_permissions::constants::{SeObjectType, SecurityInformation};
use windows_permissions::utilities::current_process_sid;
use windows_permissions::wrappers::{ConvertSidToStringSid, GetSecurityInfo, SetSecurityInfo};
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
/// The flags that open a directory itself: `FILE_FLAG_BACKUP_SEMANTICS`, which is required to open
/// a directory, and `FILE_FLAG_OPEN_REPARSE_POINT`, so that links are not followed.
const DIRECTORY_ITSELF: u32 = 0x0220_0000;

/// Applies the restrictive ACL to a directory.
///
/// Under `C:\ProgramData`, any user can create the directory before the agent does, and an owner
/// can always regain access, so a directory owned by another user is rejected. A link is rejected
/// too, because that user could use it to have another directory locked down. So is a directory
/// that is probably shared, such as `C:\ProgramData` itself.
pub(super) fn restrict(directory: &Path) -> io::Result<()> {
    let names = directory.components().filter(|part| matches!(part, Component::Normal(_)));
    if names.count() < 2 {
        return Err(refused(
            "restricting it would lock out all other users: specify a subdirectory",
        ));
    }
    let mut options = File::options();
    options.access_mode(LOOK_AND_RESTRICT).custom_flags(DIRECTORY_ITSELF);
    // Use one handle for the check and the change, so that swapping the path in between has no
    // effect.
    let mut opened = options.open(directory)?;
    if opened.metadata()?.is_symlink() {
        return Err(refused("it is a link: name the directory itself"));
    }
    let kind = SeObjectType::SE_FILE_OBJECT;
    let found = GetSecurityInfo(&opened, kind, SecurityInformation::Owner)?;
    let owner = found.owner().map(ConvertSidToStringSid).transpose()?.unwrap_or_default();
    let mut what = SecurityInformation::Dacl | SecurityInformation::ProtectedDacl;
    if !MASTERS.iter().any(|master| owner == *master) {
        let own = current_process_sid()?;
        if owner != ConvertSidToStringSid(&own)? {
            let owner = owner.display();
            return Err(refused(format!(
                "it belongs to {owner}, who could have put anything there: check it, then remove it"
            )));
        }
        // The current administrator has just created the directory. Change its owner, because the
        // service runs as SYSTEM and would reject a directory owned by that user.
        what |= SecurityInformation::Owner;
    }
    let access: LocalBox<SecurityDescriptor> = ACCESS.parse()?;
    SetSecurityInfo(&mut opened, kind, what, access.owner(), None, access.dacl(), None)
}

fn refused(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, why.into())
}
