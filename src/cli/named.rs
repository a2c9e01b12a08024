//! Devices as people name them: by id, or by host name. Whoever sits before a locked laptop knows what it is called, not its UUID.

use std::str::FromStr as _;

use holdfast_client::console::{CliError, Exit, time};
use holdfast_client::{Client, ClientError};
use holdfast_core::domain::{Actor, DenialSubject, DeviceId};
use holdfast_proto::v1;

use crate::values::guid;

/// What an actor that is a device begins with.
const AGENT: &str = "agent/";

/// A device on the command line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NamedDevice {
    /// Its id.
    Id(DeviceId),
    /// What it calls itself.
    HostName(String),
}

/// Takes an id, with or without braces, and anything else for a host name.
pub fn device(text: &str) -> Result<NamedDevice, String> {
    let text = text.trim();
    match guid::<DeviceId>(text) {
        Ok(id) => Ok(NamedDevice::Id(id)),
        Err(_) if text.is_empty() => Err("must be an id or a host name".to_owned()),
        Err(_) => Ok(NamedDevice::HostName(text.to_owned())),
    }
}

impl NamedDevice {
    /// Its id. That of a host name is looked up among the devices that the caller's grants reach.
    pub async fn id(&self, client: &Client) -> Result<DeviceId, CliError> {
        match self {
            Self::Id(id) => Ok(*id),
            Self::HostName(name) => one(name, client.devices_called(name).await?),
        }
    }
}

/// The only one of the devices with a host name. Which of several is meant is for whoever asks to say.
fn one(name: &str, mut found: Vec<v1::Device>) -> Result<DeviceId, CliError> {
    // An id that several machines had keeps the name of one of them, which has an id of its own by now.
    if found.iter().any(|device| !device.shared) {
        found.retain(|device| !device.shared);
    }
    found.sort_by_key(|device| std::cmp::Reverse(device.last_contact_ms));
    match found.as_slice() {
        [] => {
            let what = format!(
                "no device that you may see is called {name:?}; `holdfast device list` shows their names"
            );
            Err(CliError::new(Exit::NotFound, what).because("UNKNOWN_DEVICE"))
        }
        [device] => {
            let id: Result<DeviceId, _> = device.device_id.parse();
            Ok(id.map_err(|error| ClientError::Answer(format!("{error}")))?)
        }
        several => {
            let each = several.iter().map(|device| {
                format!("{} (last called {})", device.device_id, time(device.last_contact_ms))
            });
            let each = each.collect::<Vec<_>>().join(", ");
            let what = format!(
                "{} devices are called {name:?}, give the id: {each}. If one of them was imported, `holdfast device join` makes it the same as its agent's",
                several.len()
            );
            Err(CliError::new(Exit::Conflict, what))
        }
    }
}

/// Whom a denial is for.
#[derive(Debug, Clone)]
pub enum NamedSubject {
    /// As the deny-list has it.
    Known(DenialSubject),
    /// A device by its host name.
    Device(NamedDevice),
}

/// Takes what the deny-list takes, and `agent/` with a host name.
pub fn subject(text: &str) -> Result<NamedSubject, String> {
    DenialSubject::from_str(text).map(NamedSubject::Known).or_else(|error| {
        let device = text.strip_prefix(AGENT).map(device);
        device.and_then(Result::ok).map(NamedSubject::Device).ok_or_else(|| error.to_string())
    })
}

impl NamedSubject {
    /// The same as the deny-list has it.
    pub(crate) async fn resolve(self, client: &Client) -> Result<DenialSubject, CliError> {
        match self {
            Self::Known(subject) => Ok(subject),
            Self::Device(device) => {
                Ok(DenialSubject::Identity(Actor::Agent(device.id(client).await?)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "1854c11f-6b44-08b0-91db-121a2fbf9ac0";

    #[test]
    fn a_host_name_stands_for_the_one_device_that_has_it() {
        let known = |id: &str, last_contact_ms| v1::Device {
            device_id: id.to_owned(),
            last_contact_ms,
            ..Default::default()
        };
        let id: DeviceId = ID.parse().unwrap();
        assert_eq!(device(&format!("{{{ID}}}")), Ok(NamedDevice::Id(id)));
        assert_eq!(device("PC-123"), Ok(NamedDevice::HostName("PC-123".to_owned())));
        assert!(device(" ").is_err());
        assert_eq!(one("PC-123", vec![known(ID, 1)]).unwrap(), id);
        assert_eq!(one("PC-123", vec![]).unwrap_err().exit(), Exit::NotFound);
        let other = ID.replace('1', "2");
        let error = one("PC-123", vec![known(ID, 1), known(&other, 2)]).unwrap_err();
        assert_eq!(error.exit(), Exit::Conflict);
        let said = error.to_string();
        assert!(said.find(&other) < said.find(ID), "the one that called last comes first: {said}");
        let shared = v1::Device { shared: true, ..known(&other, 2) };
        assert_eq!(one("PC-123", vec![shared.clone(), known(ID, 1)]).unwrap(), id);
        assert_eq!(one("PC-123", vec![shared]).unwrap().to_string(), other);
    }

    #[test]
    fn a_stolen_laptop_is_denied_by_its_name() {
        assert!(matches!(subject(&format!("agent/{ID}")), Ok(NamedSubject::Known(_))));
        assert!(matches!(subject("agent/PC-123"), Ok(NamedSubject::Device(_))));
        for wrong in ["PC-123", "agent/", "node/PC-123", "sha256:12"] {
            assert!(subject(wrong).is_err(), "{wrong}");
        }
    }
}
