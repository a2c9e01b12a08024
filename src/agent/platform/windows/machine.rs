//! What Windows says of the machine that it runs on.

use std::io;
use std::sync::OnceLock;
use std::sync::mpsc::channel;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use wmi::{WMIConnection, WMIError};

use crate::machine::Facts;

/// How long WMI may take. Soon after the start of Windows it is slow, and asked again a minute later; meanwhile the agent can't be stopped.
pub(super) const DEADLINE: Duration = Duration::from_secs(15);

#[derive(Deserialize)]
#[serde(rename = "Win32_ComputerSystemProduct")]
struct ComputerSystemProduct {
    #[serde(rename = "UUID")]
    uuid: Option<String>,
    #[serde(rename = "Vendor")]
    vendor: Option<String>,
    #[serde(rename = "Name")]
    name: Option<String>,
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

/// `PCSystemType` of a portable computer, and of a tablet.
const PORTABLE: [u16; 2] = [2, 8];

#[derive(Deserialize)]
#[serde(rename = "Win32_Tpm")]
struct Tpm {
    #[serde(rename = "IsEnabled_InitialValue")]
    enabled: Option<bool>,
}

/// Where Windows has its TPM. One that is switched off in the firmware is not there.
const TPM: &str = r"ROOT\CIMV2\Security\MicrosoftTpm";

/// The class by which WMI reads the registry.
#[derive(Deserialize)]
struct StdRegProv;

/// What its `GetStringValue` takes. Left out, `hDefKey` is `HKEY_LOCAL_MACHINE`.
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

/// What the setup of Windows has drawn for this installation.
const MACHINE_GUID: ValueName =
    ValueName { key: r"SOFTWARE\Microsoft\Cryptography", value: "MachineGuid" };

/// Asked once: nothing of it changes while Windows runs. Without an answer it is not guessed who this is, since the firmware's UUID may be what the
/// device has enrolled as.
pub(crate) fn machine() -> io::Result<Facts> {
    static KNOWN: OnceLock<Facts> = OnceLock::new();
    if let Some(known) = KNOWN.get() {
        return Ok(known.clone());
    }
    let (answer, answered) = channel();
    // WMI blocks, and what hangs can't be stopped.
    std::thread::spawn(move || answer.send(ask()));
    let facts = answered.recv_timeout(DEADLINE).map_err(|_| io::ErrorKind::TimedOut);
    let facts = facts?.map_err(|error| {
        io::Error::other(format!("Windows does not say which machine this is: {error}"))
    })?;
    Ok(KNOWN.get_or_init(|| facts).clone())
}

fn ask() -> Result<Facts, WMIError> {
    let connection = WMIConnection::new()?;
    let products: Vec<ComputerSystemProduct> = connection.query()?;
    let systems: Vec<OperatingSystem> = connection.query()?;
    let computers = connection.query::<ComputerSystem>();
    let tpms = WMIConnection::with_namespace_path(TPM).and_then(|tpm| tpm.query::<Tpm>());
    let guid: Value =
        connection.exec_class_method::<StdRegProv, _>("GetStringValue", &MACHINE_GUID)?;
    let mut facts = Facts { system_id: guid.text, ..Facts::default() };
    // Without an answer these two are not known; nothing else waits for them.
    facts.has_tpm = tpms.ok().map(|tpms| tpms.iter().any(|tpm| tpm.enabled != Some(false)));
    let kind = computers.ok().and_then(|all| all.into_iter().find_map(|computer| computer.kind));
    facts.is_portable = kind.filter(|kind| *kind != 0).map(|kind| PORTABLE.contains(&kind));
    if let Some(product) = products.into_iter().next() {
        (facts.firmware_id, facts.manufacturer) = (product.uuid, product.vendor);
        facts.model = product.name;
    }
    if let Some(system) = systems.into_iter().next() {
        facts.host_name = system.computer;
        let name = [system.caption, system.version].into_iter().flatten();
        facts.operating_system = Some(name.collect::<Vec<_>>().join(" "));
    }
    Ok(facts)
}
