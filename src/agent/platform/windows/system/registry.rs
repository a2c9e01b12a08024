//! Settings from the registry: the agent's Group Policy settings, and WinHTTP's proxy.

use std::path::Path;

use holdfast_client::ProxySettings;
use holdfast_core::fs::private::{create_private_dir, replace_private};
use holdfast_core::settings::{ConfigError, invalid_setting};
use windows_registry::{LOCAL_MACHINE, Type, Value};

use super::STATE_DIR;
use crate::config::Layer;
use crate::platform::windows::policy::{self, Policy, RegistryValue};
use crate::platform::windows::winhttp;

/// The error code for a key or value that does not exist (`ERROR_FILE_NOT_FOUND` as an `HRESULT`).
const NOT_FOUND: u32 = 0x8007_0002;
/// The name of the file in the state directory that holds a copy of the policy's node CA.
const NODE_CA_FILE: &str = "policy-node-ca.pem";

/// Returns the settings that Group Policy or Intune has set. If they include the node CA, it is
/// copied to the file that the returned layer names.
pub(crate) fn policy_settings() -> Result<Layer, ConfigError> {
    let Policy { mut layer, node_ca } = Policy::read(|name| {
        read_setting(name)
            .map_err(|error| invalid_setting(name, format!(r"in HKLM\{}: {error}", policy::KEY)))
    })?;

    if let Some(pem) = node_ca {
        let path = Path::new(STATE_DIR).join(NODE_CA_FILE);
        if !std::fs::read(&path).is_ok_and(|stored| stored == pem.as_bytes()) {
            create_private_dir(Path::new(STATE_DIR))
                .map_err(|error| invalid_setting("node_ca", error.to_string()))?;
            replace_private(&path, pem.as_bytes())
                .map_err(|error| invalid_setting("node_ca", error.to_string()))?;
        }
        layer.node_ca = Some(path);
    }

    Ok(layer)
}

/// Returns the policy's registry value with this name; `None` if it is not set.
fn read_setting(name: &str) -> windows_registry::Result<Option<RegistryValue>> {
    read_value(policy::KEY, name)?.map(convert_value).transpose()
}

/// Returns WinHTTP's proxy for these servers; `None` if the machine connects directly.
pub(crate) fn system_proxy(servers: &[String]) -> Result<Option<ProxySettings>, ConfigError> {
    let invalid_proxy_error =
        |problem: String| invalid_setting("proxy", format!("WinHTTP's setting: {problem}"));
    match read_value(winhttp::KEY, winhttp::VALUE)
        .map_err(|error| invalid_proxy_error(error.to_string()))?
    {
        Some(bytes) => {
            winhttp::proxy(&bytes, servers).map_err(|error| invalid_proxy_error(error.to_string()))
        }
        None => Ok(None),
    }
}

/// Returns the user principal name that Windows has cached for the SID of an Entra ID account.
pub(super) fn cached_upn(sid: &str) -> windows_registry::Result<Option<String>> {
    let key = format!(r"SOFTWARE\Microsoft\IdentityStore\Cache\{sid}\IdentityCache\{sid}");
    read_value(&key, "UserName")?.map(String::try_from).transpose()
}

/// Returns a value below `HKEY_LOCAL_MACHINE`; `None` if it or its key does not exist.
fn read_value(key: &str, name: &str) -> windows_registry::Result<Option<Value>> {
    match LOCAL_MACHINE.open(key).and_then(|key| key.get_value(name)) {
        Err(error) if error.code().0.cast_unsigned() == NOT_FOUND => Ok(None),
        result => result.map(Some),
    }
}

fn convert_value(value: Value) -> windows_registry::Result<RegistryValue> {
    Ok(match value.ty() {
        Type::String => RegistryValue::Text(value.try_into()?),
        Type::MultiString => RegistryValue::Lines(value.try_into()?),
        Type::U32 => RegistryValue::Number(value.try_into()?),
        Type::U64 | Type::ExpandString | Type::Bytes | Type::Other(_) => RegistryValue::Other,
    })
}
