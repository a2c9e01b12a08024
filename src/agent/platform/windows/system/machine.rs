//! Machine information from WMI.

use std::io;
use std::sync::OnceLock;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use wmi::{WMIConnection, WMIError};

use crate::platform::machine::MachineInfo;
use crate::platform::timeouts;

/// The name of WMI as a dependency.
pub(super) const WMI: &str = "WMI";
/// Timeout of a WMI query. WMI can be slow shortly after boot; a query that times out then is
/// repeated a minute later.
pub(super) const WMI_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Deserialize)]
#[serde(rename = "Win32_ComputerSystemProduct")]
struct ComputerSystemProduct {
    #[serde(rename = "UUID")]
    uuid: Option<String>,
    #[serde(rename = "Vendor")]
    vendor: Option<String>,
    #[serde(rename = "Name")]
    name: Option<String>,
    #[serde(rename = "IdentifyingNumber")]
    serial_number: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename = "Win32_OperatingSystem")]
struct OperatingSystem {
    #[serde(rename = "Caption")]
    caption: Option<String>,
    #[serde(rename = "Version")]
    version: Option<String>,
    #[serde(rename = "CSName")]
    computer: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename = "Win32_ComputerSystem")]
struct ComputerSystem {
    #[serde(rename = "PCSystemType")]
    kind: Option<u16>,
}

/// `PCSystemType` of a computer whose type is unspecified.
const UNSPECIFIED_TYPE: u16 = 0;
/// `PCSystemType` of a portable computer, and of a tablet.
const PORTABLE: [u16; 2] = [2, 8];

#[derive(Deserialize)]
#[serde(rename = "Win32_Tpm")]
struct Tpm {
    #[serde(rename = "IsEnabled_InitialValue")]
    enabled: Option<bool>,
}

/// The WMI namespace of the TPM. A TPM that is disabled in the firmware does not appear there.
const TPM: &str = r"ROOT\CIMV2\Security\MicrosoftTpm";

/// The WMI class for reading the registry.
#[derive(Deserialize)]
struct StdRegProv;

/// The arguments of `GetStringValue`. When omitted, `hDefKey` is `HKEY_LOCAL_MACHINE`.
#[derive(Serialize)]
struct ValueName {
    #[serde(rename = "sSubKeyName")]
    key: &'static str,
    #[serde(rename = "sValueName")]
    value: &'static str,
}

#[derive(Deserialize)]
struct Value {
    #[serde(rename = "sValue")]
    text: Option<String>,
}

/// The random id that Windows Setup generated for this installation.
const MACHINE_GUID: ValueName =
    ValueName { key: r"SOFTWARE\Microsoft\Cryptography", value: "MachineGuid" };

/// Returns the machine information, which is cached because it does not change while Windows runs.
/// If WMI does not respond, this fails instead of guessing, because the device may have enrolled
/// under its firmware UUID.
pub(crate) fn machine() -> io::Result<MachineInfo> {
    static CACHE: OnceLock<MachineInfo> = OnceLock::new();
    if let Some(info) = CACHE.get() {
        return Ok(info.clone());
    }

    let info = timeouts::call_sync(WMI, WMI_TIMEOUT, || Ok(query_machine()))?.map_err(|error| {
        io::Error::other(format!("failed to read the machine's identity from Windows: {error}"))
    })?;
    Ok(CACHE.get_or_init(|| info).clone())
}

fn query_machine() -> Result<MachineInfo, WMIError> {
    let connection = WMIConnection::new()?;
    let products: Vec<ComputerSystemProduct> = connection.query()?;
    let systems: Vec<OperatingSystem> = connection.query()?;
    let computers = connection.query::<ComputerSystem>();
    let tpms = WMIConnection::with_namespace_path(TPM).and_then(|tpm| tpm.query::<Tpm>());
    let guid: Value =
        connection.exec_class_method::<StdRegProv, _>("GetStringValue", &MACHINE_GUID)?;

    let mut info = MachineInfo { system_id: guid.text, ..MachineInfo::default() };
    // A failure of the TPM query or the computer type query only leaves that value unknown, because
    // the device's identity does not depend on either.
    info.has_tpm = tpms.ok().map(|tpms| tpms.iter().any(|tpm| tpm.enabled != Some(false)));
    let kind = computers
        .ok()
        .and_then(|computers| computers.into_iter().find_map(|computer| computer.kind));
    info.is_portable =
        kind.filter(|kind| *kind != UNSPECIFIED_TYPE).map(|kind| PORTABLE.contains(&kind));

    if let Some(product) = products.into_iter().next() {
        info.firmware_id = product.uuid;
        info.manufacturer = product.vendor;
        info.model = product.name;
        info.serial_number = product.serial_number;
    }
    if let Some(system) = systems.into_iter().next() {
        info.host_name = system.computer;
        let name_parts: Vec<_> = [system.caption, system.version].into_iter().flatten().collect();
        info.operating_system = Some(name_parts.join(" "));
    }

    Ok(info)
}
