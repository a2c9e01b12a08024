//! Who may use a directory on Windows: the system and administrators, and nobody else.

use std::fs::File;
use std::io;
use std::os::windows::fs::OpenOptionsExt as _;
use std::path::{Component, Path};

use windows_permissions::constants::{SeObjectType, SecurityInformation};
use windows_permissions::utilities::current_process_sid;
use windows_permissions::wrappers::{ConvertSidToStringSid, GetSecurityInfo, SetSecurityInfo};
use windows_permissions::{LocalBox, SecurityDescriptor};

/// It belongs to administrators. Full control for them and the system, also of what will lie in it; nothing comes down from the directory above.
const ACCESS: &str = "O:BAD:P(A;OICI;FA;;;SY)(A;OICI;FA;;;BA)";
/// The system, and the group of administrators.
const MASTERS: [&str; 2] = ["S-1-5-18", "S-1-5-32-544"];

/// `READ_CONTROL`, `WRITE_DAC`, `WRITE_OWNER` and `FILE_READ_ATTRIBUTES`; and `FILE_LIST_DIRECTORY`, since what lies in it inherits the list.
const LOOK_AND_RESTRICT: u32 = 0x000E_0081;
/// `FILE_FLAG_BACKUP_SEMANTICS`, without which no directory is opened, and `FILE_FLAG_OPEN_REPARSE_POINT`: a link is not followed.
const DIRECTORY_ITSELF: u32 = 0x0220_0000;

/// Gives a directory that access list. Below `C:\ProgramData` any user can make one before the agent does, and its owner can always give
/// himself access again: one that somebody else has made is refused. So is a link, by which he would have another directory shut, and one
/// that is likely to be there for others too, such as `C:\ProgramData` itself.
pub(super) fn restrict(directory: &Path) -> io::Result<()> {
    let names = directory.components().filter(|part| matches!(part, Component::Normal(_)));
    if names.count() < 2 {
        return Err(refused("it would be shut for all others: name one that is within it"));
    }
    let mut options = File::options();
    options.access_mode(LOOK_AND_RESTRICT).custom_flags(DIRECTORY_ITSELF);
    // What was looked at is what is restricted, whatever goes by its name meanwhile.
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
        // An administrator has made it just now. The service, which is the system, would refuse what belongs to him.
        what |= SecurityInformation::Owner;
    }
    let access: LocalBox<SecurityDescriptor> = ACCESS.parse()?;
    SetSecurityInfo(&mut opened, kind, what, access.owner(), None, access.dacl(), None)
}

fn refused(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, why.into())
}
