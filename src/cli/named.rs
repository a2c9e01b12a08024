//! Device references on the command line: an id or a host name. A user at a locked laptop knows its
//! name, not its UUID.

use std::str::FromStr as _;

use holdfast_client::console::{CliError, Exit, time};
use holdfast_client::{Client, ClientError};
use holdfast_core::domain::{Actor, DenialSubject, DeviceId};
use holdfast_proto::v1;

use crate::values::guid;

/// The prefix of a device's actor name.
const AGENT_PREFIX: &str = "agent/";

/// A reference to a device on the command line: its id or its host name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NamedDevice {
    Id(DeviceId),
    /// The host name that the device reports.
    HostName(String),
}

/// Parses a device id, with or without braces. Any other text is treated as a host name.
pub(crate) fn device(text: &str) -> Result<NamedDevice, String> {
    let text = text.trim();
    match guid::<DeviceId>(text) {
        Ok(id) => Ok(NamedDevice::Id(id)),
        Err(_) if text.is_empty() => Err("must be an id or a host name".to_owned()),
        Err(_) => Ok(NamedDevice::HostName(text.to_owned())),
    }
}

impl NamedDevice {
    /// Returns the device id. A host name is looked up among the devices in the caller's scope.
    pub(crate) async fn id(&self, client: &Client) -> Result<DeviceId, CliError> {
        match self {
            Self::Id(id) => Ok(*id),
            Self::HostName(name) => unique_device(name, client.devices_by_host_name(name).await?),
        }
    }
}

/// Returns the id of the only device in `found`, the matches for host name `name`. Fails if there
/// is none, or if there are several: the user must then choose one by id.
fn unique_device(name: &str, mut found: Vec<v1::Device>) -> Result<DeviceId, CliError> {
    // An id that several machines shared keeps the host name of one of them, which has its own id
    // by now.
    if found.iter().any(|device| !device.shared) {
        found.retain(|device| !device.shared);
    }
    found.sort_by_key(|device| std::cmp::Reverse(device.last_contact_ms));
    match found.as_slice() {
        [] => {
            let what = format!(
                "no device that you may see is called {name:?}; `holdfast device list` shows their names"
            );
            Err(CliError::new(Exit::NotFound, what).with_reason("UNKNOWN_DEVICE"))
        }
        [device] => {
            let id: Result<DeviceId, _> = device.device_id.parse();
            Ok(id.map_err(|error| ClientError::BadResponse(format!("{error}")))?)
        }
        several => {
            let each = several.iter().map(|device| {
                format!("{} (last contact {})", device.device_id, time(device.last_contact_ms))
            });
            let each = each.collect::<Vec<_>>().join(", ");
            let what = format!(
                "{} devices are called {name:?}, give the id: {each}. If one of them was imported, `holdfast device join` merges it with the enrolled device",
                several.len()
            );
            Err(CliError::new(Exit::Conflict, what))
        }
    }
}

/// The subject of a deny-list entry, as given on the command line.
#[derive(Debug, Clone)]
pub enum NamedSubject {
    /// A subject that is already in the deny-list's format and needs no lookup.
    Known(DenialSubject),
    /// A device given by host name.
    Device(NamedDevice),
}

/// Parses a deny-list subject, or `agent/` followed by a host name.
pub(crate) fn subject(text: &str) -> Result<NamedSubject, String> {
    DenialSubject::from_str(text).map(NamedSubject::Known).or_else(|error| {
        let device = text.strip_prefix(AGENT_PREFIX).map(device);
        device.and_then(Result::ok).map(NamedSubject::Device).ok_or_else(|| error.to_string())
    })
}

impl NamedSubject {
    /// Resolves a host name, if any, and returns the deny-list subject.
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
    fn host_name_resolves_only_if_it_matches_one_device() {
        let known = |id: &str, last_contact_ms| v1::Device {
            device_id: id.to_owned(),
            last_contact_ms,
            ..Default::default()
        };
        let id: DeviceId = ID.parse().unwrap();
        assert_eq!(device(&format!("{{{ID}}}")), Ok(NamedDevice::Id(id)));
        assert_eq!(device("PC-123"), Ok(NamedDevice::HostName("PC-123".to_owned())));
        assert!(device(" ").is_err());
        assert_eq!(unique_device("PC-123", vec![known(ID, 1)]).unwrap(), id);
        assert_eq!(unique_device("PC-123", vec![]).unwrap_err().exit(), Exit::NotFound);
        let other = ID.replace('1', "2");
        let error = unique_device("PC-123", vec![known(ID, 1), known(&other, 2)]).unwrap_err();
        assert_eq!(error.exit(), Exit::Conflict);
        let said = error.to_string();
        assert!(said.find(&other) < said.find(ID), "the one that called last comes first: {said}");
        let shared = v1::Device { shared: true, ..known(&other, 2) };
        assert_eq!(unique_device("PC-123", vec![shared.clone(), known(ID, 1)]).unwrap(), id);
        assert_eq!(unique_device("PC-123", vec![shared]).unwrap().to_string(), other);
    }

    #[test]
    fn denial_subject_accepts_agent_with_host_name() {
        assert!(matches!(subject(&format!("agent/{ID}")), Ok(NamedSubject::Known(_))));
        assert!(matches!(subject("agent/PC-123"), Ok(NamedSubject::Device(_))));
        for wrong in ["PC-123", "agent/", "node/PC-123", "sha256:12"] {
            assert!(subject(wrong).is_err(), "{wrong}");
        }
    }
}
