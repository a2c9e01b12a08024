//! MBAM's group policy, which stays on a machine until somebody takes it back.

use std::io;

use wmi::{Variant, WMIConnection, WMIError};

use super::machine::DEADLINE;

const HKEY_LOCAL_MACHINE: u32 = 0x8000_0002;
/// Where it is below that. Configuration Manager keeps its settings for BitLocker there too.
const POLICY: &str = r"SOFTWARE\Policies\Microsoft\FVE\MDOPBitLockerManagement";
/// What the registry says of a key that is not there, or has no values (`ERROR_FILE_NOT_FOUND`, `ERROR_NO_MORE_ITEMS`).
const NOTHING: [u32; 2] = [2, 259];

/// What an administrator should know of the policy, if it is there.
pub(crate) async fn notice() -> io::Result<Option<String>> {
    let asked = tokio::time::timeout(DEADLINE, tokio::task::spawn_blocking(is_set)).await??;
    Ok(asked.map_err(io::Error::other)?.then(|| {
        format!(
            r"MBAM's policy is still set on this machine (HKLM\{POLICY}): a client of MBAM or Configuration Manager sends keys to the server that it names, and to no other. Once you do without that server, remove the policy (docs/migration.md)"
        )
    }))
}

/// Whether its key has any value: a policy that was taken back may leave the key itself.
fn is_set() -> Result<bool, WMIError> {
    let connection = WMIConnection::new()?;
    let signature = connection.get_object("StdRegProv")?.get_method("EnumValues")?;
    let key = signature.ok_or(WMIError::ResultEmpty)?.spawn_instance()?;
    key.put_property("hDefKey", HKEY_LOCAL_MACHINE)?;
    key.put_property("sSubKeyName", POLICY)?;
    let answer = connection.exec_method("StdRegProv", "EnumValues", Some(&key))?;
    let answer = answer.ok_or(WMIError::ResultEmpty)?;
    let code: u32 = answer.get_property("ReturnValue")?.try_into()?;
    match code {
        0 => {
            let names = answer.get_property("sNames")?;
            Ok(matches!(names, Variant::Array(names) if !names.is_empty()))
        }
        code if NOTHING.contains(&code) => Ok(false),
        code => Err(WMIError::HResultError { hres: code.cast_signed() }),
    }
}
