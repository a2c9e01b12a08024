//! Reads of the deny-list.

use holdfast_core::domain::{Actor, DenialSubject, ShownCertificate};

use super::{Source, after, decoded, keys};
use crate::records::Denial;
use crate::{Store, StoreError, Table};

/// The entry of the deny-list that shuts somebody out: that of the actor, else that of the certificate it came with, else that of
/// the CA of devices that signed it.
///
/// # Errors
/// A local fault of the store.
pub fn denial_of(
    store: &impl Store,
    actor: &Actor,
    certificate: Option<ShownCertificate>,
) -> Result<Option<DenialSubject>, StoreError> {
    denied_by(store, actor, certificate)
}

pub fn denied_by(
    source: &impl Source,
    actor: &Actor,
    certificate: Option<ShownCertificate>,
) -> Result<Option<DenialSubject>, StoreError> {
    if source.value(Table::Denials, &keys::denied_identity(actor))?.is_some() {
        return Ok(Some(DenialSubject::Identity(actor.clone())));
    }
    let Some(ShownCertificate { fingerprint, agent_ca }) = certificate else { return Ok(None) };
    if source.value(Table::Denials, &keys::denied_certificate(&fingerprint))?.is_some() {
        return Ok(Some(DenialSubject::Certificate(fingerprint)));
    }
    let Some(agent_ca) = agent_ca else { return Ok(None) };
    Ok(agent_ca_withdrawn(source, agent_ca)?.then_some(DenialSubject::AgentCa(agent_ca)))
}

/// Whether a CA of devices is withdrawn.
pub(crate) fn agent_ca_withdrawn(source: &impl Source, number: u32) -> Result<bool, StoreError> {
    Ok(source.value(Table::Denials, &keys::denied_agent_ca(number))?.is_some())
}

/// At most `limit` entries of the deny-list: identities in the order of their names, then certificates, then CAs of devices;
/// the first, or those after one.
///
/// # Errors
/// A local fault of the store.
pub fn denials(
    store: &impl Store,
    after_subject: Option<&DenialSubject>,
    limit: usize,
) -> Result<Vec<Denial>, StoreError> {
    let start = after_subject.map(|subject| after(&keys::denial(subject)));
    let records = store.scan(Table::Denials, &[], start.as_deref().unwrap_or_default(), limit)?;
    decoded(Table::Denials, &records)
}
