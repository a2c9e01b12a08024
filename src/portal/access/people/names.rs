//! The translation between the names that administrators read and type, and the API's identities.

use holdfast_client::ErrorReason;
use holdfast_client::access::people::PersonName;
use holdfast_core::domain::{Actor, DenialSubject, FieldError, Grantee, SearchTerm};
use holdfast_core::wording::{Form, named};
use holdfast_proto::v1;
use tonic::Code;

use crate::Portal;
use crate::access::person::PortalUser;
use crate::layout::cell::person_name;
use crate::layout::frame::Frame;
use crate::response::Failure;

/// A credential, a group, a device or a certificate that a name may refer to.
#[derive(Debug, Default)]
pub(super) struct Candidate {
    /// The identity for the API, which users neither read nor type.
    pub(super) identity: String,
    pub(super) label: String,
    /// All identities of the same person; only `identity` for anything but a linked credential.
    pub(super) person: Vec<String>,
    /// Whether the name does not prove that this identity is meant, so that the user must choose.
    pub(super) is_uncertain: bool,
}

impl Candidate {
    fn new(identity: String, label: String) -> Self {
        Self { person: vec![identity.clone()], identity, label, ..Self::default() }
    }
}

impl From<v1::Credential> for Candidate {
    fn from(credential: v1::Credential) -> Self {
        // People may be able to choose the name of their login, but not its ID. The ID comes first,
        // so that a long name can neither hide nor imitate it.
        let label = match (person_name(&credential.identity), credential_name(&credential)) {
            (id, name) if id == name => credential_label(&credential),
            (id, name) => format!("Login with the ID {id}, named “{name}”"),
        };

        Self { person: credential.person, ..Self::new(credential.identity, label) }
    }
}

/// Returns the name of the provider's group, or `None` if the grantee is a person.
pub(super) fn provider_group(grantee: &str) -> Option<String> {
    match grantee.parse() {
        Ok(Grantee::Group(group)) => Some(group.as_str().to_owned()),
        _ => None,
    }
}

/// Returns the name of a grant's group, with its SID if it has one; `None` for a person's grant.
pub(super) fn group_label(grant: &v1::Grant) -> Option<String> {
    provider_group(&grant.grantee).map(|group| named(&grant.grantee_name, &group, Form::Short))
}

/// Turns the failure to resolve a name into an error of the form's field, so that the form stays
/// open and a SID can be typed instead.
pub(super) fn at_field(field: &'static str, failure: Failure) -> Failure {
    match failure.invalid_field() {
        Some(error) if error.field == "name" => {
            FieldError::new(field, error.problem.clone()).into()
        }
        None if failure.has_reason(ErrorReason::DirectoryUnavailable) => {
            FieldError::new(field, format!("cannot be looked up: {}", failure.message)).into()
        }
        Some(_) | None => failure,
    }
}

/// Returns the name of a credential, or the provider's ID of a login whose name is unknown.
pub(super) fn credential_name(credential: &v1::Credential) -> &str {
    if credential.name.is_empty() { person_name(&credential.identity) } else { &credential.name }
}

/// Returns the kind and the name of a credential.
pub(super) fn credential_label(credential: &v1::Credential) -> String {
    match credential.identity.parse() {
        Ok(Actor::Operator(name)) => format!("Certificate {name}"),
        Ok(Actor::Service(name)) => format!("Service account {name}"),
        _ => format!("Login {}", credential_name(credential)),
    }
}

/// Returns whether a form's value is an identity from a link or a choice, and no typed name.
pub(super) fn is_identity(value: &str) -> bool {
    value.parse::<DenialSubject>().is_ok() || provider_group(value).is_some()
}

impl Portal {
    /// Describes the subject of a denial.
    pub(super) async fn subject_label(
        &self,
        person: &PortalUser,
        frame: &Frame,
        subject: DenialSubject,
    ) -> Result<String, Failure> {
        Ok(match subject {
            DenialSubject::Identity(Actor::Operator(name)) => format!("Certificate {name}"),
            DenialSubject::Identity(Actor::Service(name)) => format!("Service account {name}"),
            DenialSubject::Identity(Actor::Oidc(login)) => format!("Login {}", login.subject()),
            DenialSubject::Identity(Actor::Node(id)) => format!("Server {id}"),
            DenialSubject::Identity(Actor::Agent(id)) if !frame.reads_devices => {
                format!("Device {id}")
            }
            DenialSubject::Identity(Actor::Agent(id)) => {
                let request = v1::GetDeviceRequest { device_id: id.to_string(), stale: true };
                match self.call(person, request).await {
                    Ok(response) => device_label(&response.device.unwrap_or_default()),
                    // The device may never have reported, or be outside the user's groups.
                    Err(status)
                        if [Code::NotFound, Code::PermissionDenied].contains(&status.code()) =>
                    {
                        format!("Device {id}")
                    }
                    Err(status) => return Err(status.into()),
                }
            }
            DenialSubject::Certificate(fingerprint) => {
                format!("Certificate with the fingerprint {}", hex::encode(fingerprint.as_bytes()))
            }
            DenialSubject::AgentCa(number) => format!("All certificates of device CA {number}"),
        })
    }

    /// Returns everything of this kind that has the name or identity `value`. Errors name `field`.
    pub(super) async fn candidates(
        &self,
        person: &PortalUser,
        field: &'static str,
        value: &str,
        kind: &str,
        is_for_grant: bool,
    ) -> Result<Vec<Candidate>, Failure> {
        let invalid = |error: FieldError| FieldError::new(field, error.problem);
        let value = match kind {
            _ if value.is_empty() => return Err(FieldError::new(field, "must not be empty").into()),
            "group" if provider_group(value).is_none() => {
                Grantee::Group(value.parse().map_err(invalid)?).to_string()
            }
            _ if is_identity(value) => value.to_owned(),
            "certificate" => Actor::Operator(value.parse().map_err(invalid)?).to_string(),
            "fingerprint" => {
                let subject = format!("sha256:{}", value.replace(' ', ""));
                if !is_identity(&subject) {
                    return Err(FieldError::new(field, "must be 64 hexadecimal digits").into());
                }
                subject
            }
            "device" => return self.devices_named(person, &SearchTerm::new(field, value)?).await,
            _ => value.to_owned(),
        };

        if let Some(group) = provider_group(&value) {
            let grants = self.grants(person).await?;
            let granted = grants.iter().find(|grant| grant.grantee == value).and_then(group_label);
            return Ok(vec![Candidate::new(value, format!("Group {}", granted.unwrap_or(group)))]);
        }

        let subject = value.parse::<DenialSubject>().ok();
        let mut candidates = Vec::new();
        // A login must not become a match for a fingerprint by choosing it as its name.
        if matches!(subject, None | Some(DenialSubject::Identity(_))) {
            let request = match is_for_grant {
                true => PersonName(&value).request_for_grant(),
                false => PersonName(&value).request(),
            };
            let named = self.call(person, request).await;
            let named = named.map_err(|status| at_field(field, status.into()))?;

            let candidate = |credential| Candidate {
                is_uncertain: !named.selected,
                ..Candidate::from(credential)
            };
            candidates.extend(named.credentials.into_iter().map(candidate));
        }

        if let Some(subject) = subject.filter(|_| candidates.is_empty()) {
            let label = self.subject_label(person, &self.frame(person)?, subject).await?;
            candidates.push(Candidate::new(value, label));
        }

        Ok(candidates)
    }

    /// Returns the device that a name selects, or else the matches from which the user chooses.
    async fn devices_named(
        &self,
        person: &PortalUser,
        name: &SearchTerm,
    ) -> Result<Vec<Candidate>, Failure> {
        let resolved = self.resolve_device(person, name).await?;
        let is_uncertain = resolved.device_id.is_empty();

        let mut candidates = Vec::new();
        for device in &resolved.matches {
            if is_uncertain || device.device_id == resolved.device_id {
                let identity = Actor::Agent(device.device_id.parse()?).to_string();
                let candidate = Candidate::new(identity, device_label(device));
                candidates.push(Candidate { is_uncertain, ..candidate });
            }
        }

        Ok(candidates)
    }
}

/// Describes a device. Its name is its own claim, so the start of its id is included.
fn device_label(device: &v1::Device) -> String {
    format!("Device {} ({})", device.host_name, device.device_id.get(..8).unwrap_or_default())
}
