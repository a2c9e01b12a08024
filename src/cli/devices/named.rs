//! Device references on the command line: an id or a search term. A user at a locked laptop knows
//! its name or its serial number, not its UUID.

use std::str::FromStr as _;

use holdfast_client::access::people::PersonName;
use holdfast_client::console::{CliError, Exit};
use holdfast_client::views::{DeviceMatchView, earlier_records_warning};
use holdfast_client::{Client, ClientError};
use holdfast_core::domain::{Actor, DenialSubject, DeviceId, SearchTerm};
use holdfast_proto::v1;

use crate::values::guid;
use crate::{Context, NamedNode};

/// The prefix of a device's actor name.
const AGENT_PREFIX: &str = "agent/";
/// The prefix of a server's actor name.
const NODE_PREFIX: &str = "node/";
/// Maximum number of matching devices that a message describes.
const MAX_DESCRIBED: usize = 10;

/// A reference to a device on the command line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NamedDevice {
    Id(DeviceId),
    /// A host name, serial number or volume id that the device reports.
    Term(SearchTerm),
}

/// The result of looking up a [`NamedDevice`].
pub(crate) struct ResolvedDevice {
    /// The device that the servers select.
    pub(crate) id: DeviceId,
    /// All records that match the search term.
    matches: Vec<v1::Device>,
}

/// Parses a device id, with or without braces. Any other text is treated as a search term.
pub(crate) fn device(text: &str) -> Result<NamedDevice, String> {
    match guid::<DeviceId>(text.trim()) {
        Ok(id) => Ok(NamedDevice::Id(id)),
        Err(_) => SearchTerm::new("device", text)
            .map(NamedDevice::Term)
            .map_err(|error| error.to_string()),
    }
}

impl NamedDevice {
    /// Returns the id of the device for a command that changes it.
    pub(crate) async fn id(&self, client: &Client) -> Result<DeviceId, CliError> {
        Ok(self.resolve(client, v1::NamePurpose::Change).await?.id)
    }

    /// Returns the id of the device for a command that only reads.
    pub(crate) async fn id_to_read(
        &self,
        context: &Context,
        client: &Client,
    ) -> Result<DeviceId, CliError> {
        self.id_with_matches(context, client, v1::NamePurpose::Read).await
    }

    /// Like [`Self::id`], for a command that marks a device or changes its users. Also prints the
    /// retired records that match the name but were not selected, because one of them may be the
    /// intended machine.
    pub(crate) async fn id_to_mark(
        &self,
        context: &Context,
        client: &Client,
    ) -> Result<DeviceId, CliError> {
        self.id_with_matches(context, client, v1::NamePurpose::Change).await
    }

    /// Returns the id of the device. The matching records are described on standard error, unless
    /// there is only one and it matches by its host name.
    async fn id_with_matches(
        &self,
        context: &Context,
        client: &Client,
        purpose: v1::NamePurpose,
    ) -> Result<DeviceId, CliError> {
        let ResolvedDevice { id, matches } = self.resolve(client, purpose).await?;
        if matches.len() > 1
            || matches.iter().any(|device| device.matched_by() != v1::MatchKind::HostName)
        {
            context.printer.progress(describe_matches(&matches));
        }

        Ok(id)
    }

    /// Returns the device that the servers select, and all records that match.
    pub(crate) async fn resolve(
        &self,
        client: &Client,
        purpose: v1::NamePurpose,
    ) -> Result<ResolvedDevice, CliError> {
        let term = match self {
            Self::Id(id) => return Ok(ResolvedDevice { id: *id, matches: Vec::new() }),
            Self::Term(term) => term,
        };

        let response = client.resolve_device(term, purpose).await?;
        if response.device_id.is_empty() {
            return Err(no_selection_error(term, purpose, &response.matches));
        }

        let id = response
            .device_id
            .parse::<DeviceId>()
            .map_err(|error| ClientError::BadResponse(error.to_string()))?;
        Ok(ResolvedDevice { id, matches: response.matches })
    }
}

/// Prints a warning that names the machine's earlier records, if a new restriction of the device
/// does not cover them.
pub(crate) async fn warn_of_earlier_records(context: &Context, client: &Client, device: DeviceId) {
    let stale = false;
    let warning = match client.device(device, stale).await {
        Ok(response) => response.links.as_ref().and_then(earlier_records_warning),
        Err(error) => Some(format!(
            "the change was applied, but the machine's earlier records could not be read: {error}"
        )),
    };
    if let Some(warning) = warning {
        context.printer.progress(warning);
    }
}

/// Returns the error for a term for which the servers have selected no device.
fn no_selection_error(
    term: &SearchTerm,
    purpose: v1::NamePurpose,
    matches: &[v1::Device],
) -> CliError {
    let description = describe_matches(matches);
    let message = match matches.len() {
        0 if purpose == v1::NamePurpose::Unmerge => format!(
            "\"{term}\" does not identify one merged record: give its id, which `holdfast device \
             show` lists for the device that it was merged into"
        ),
        0 => format!(
            "no device that you may see has the host name, serial number or volume id \"{term}\"; \
             `holdfast device list` shows their names"
        ),
        1 => format!(
            "\"{term}\" is only a former name of a device, or names a merged record, so give the \
             id: {description}"
        ),
        count => format!(
            "{count} devices match \"{term}\", give the id: {description}. If one has replaced the \
             others, retire those (`holdfast report replaced-devices`)"
        ),
    };

    match matches {
        [] => CliError::new(Exit::NotFound, message).with_reason("UNKNOWN_DEVICE"),
        _ => CliError::new(Exit::Conflict, message),
    }
}

fn describe_matches(matches: &[v1::Device]) -> String {
    let mut descriptions: Vec<_> = matches
        .iter()
        .take(MAX_DESCRIBED)
        .map(|device| DeviceMatchView::from(device).in_words())
        .collect();
    if matches.len() > MAX_DESCRIBED {
        descriptions.push("`holdfast device list --search` lists the others".to_owned());
    }

    descriptions.join("; ")
}

/// The subject of a deny-list entry, as given on the command line.
#[derive(Debug, Clone)]
pub(crate) enum NamedSubject {
    /// A subject that is already in the deny-list's format and needs no lookup.
    Known(DenialSubject),
    /// A person given by name.
    Person(String),
    /// A device given by host name.
    Device(NamedDevice),
    /// A server given by host name.
    Node(NamedNode),
}

/// Parses a deny-list subject, `agent/` or `node/` followed by a host name, or a person's name.
pub(crate) fn subject(text: &str) -> Result<NamedSubject, String> {
    let error = match DenialSubject::from_str(text) {
        Ok(subject) => return Ok(NamedSubject::Known(subject)),
        Err(error) => error,
    };

    if let Some(name) = text.strip_prefix(AGENT_PREFIX)
        && let Ok(device) = device(name)
    {
        return Ok(NamedSubject::Device(device));
    }
    if let Some(name) = text.strip_prefix(NODE_PREFIX)
        && let Ok(node) = name.parse()
    {
        return Ok(NamedSubject::Node(node));
    }
    if PersonName(text).is_name() {
        return Ok(NamedSubject::Person(text.to_owned()));
    }

    Err(error.to_string())
}

impl NamedSubject {
    /// Resolves a name, if any, and returns the deny-list subject.
    pub(crate) async fn resolve(self, client: &Client) -> Result<DenialSubject, CliError> {
        match self {
            Self::Known(subject) => Ok(subject),
            Self::Person(name) => {
                Ok(client.credential(PersonName(&name)).await?.identity.parse()?)
            }
            Self::Node(node) => Ok(DenialSubject::Identity(Actor::Node(node.id(client).await?))),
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
    fn anything_but_an_id_is_a_search_term() {
        assert_eq!(device(&format!("{{{ID}}}")), Ok(NamedDevice::Id(ID.parse().unwrap())));
        assert!(matches!(device("PC-123"), Ok(NamedDevice::Term(_))));
        assert!(device(" ").is_err());
    }

    #[test]
    fn denial_subject_accepts_agent_with_host_name() {
        assert!(matches!(subject(&format!("agent/{ID}")), Ok(NamedSubject::Known(_))));
        assert!(matches!(subject("node/2"), Ok(NamedSubject::Known(_))));
        assert!(matches!(subject("node/keys2"), Ok(NamedSubject::Node(_))));
        assert!(matches!(subject("agent/PC-123"), Ok(NamedSubject::Device(_))));
        assert!(matches!(subject("hugo"), Ok(NamedSubject::Person(_))));

        for wrong in ["agent/", "node/", "node/0", "sha256:12"] {
            assert!(subject(wrong).is_err(), "{wrong}");
        }
    }
}
