//! The administrators who count for two-person mode, and the tokens of former administrators.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_core::domain::{Actor, Fingerprint, Role, SettingGroup, Timestamp};

use super::denials::denied_by;
use super::grants::{grants_from, is_still_administrator};
use super::people::{can_authenticate, credentials_from, has_two_people};
use super::service_tokens::service_tokens;
use crate::query::{Source, all_tokens, settings_from};
use crate::records::{ServiceToken, Token};
use crate::{Store, StoreError};

/// Returns whether two people can act as administrators while the login provider is down.
pub fn has_two_administrators(store: &impl Store) -> Result<bool, StoreError> {
    has_two_people(store, &administrator_certificates(store)?)
}

/// Returns the certificate names that have the administrator role and are not denied. A role that
/// is granted to a group of the login provider does not apply to a certificate, even if the
/// certificate is linked to the login of a group member.
pub(crate) fn administrator_certificates(
    source: &impl Source,
) -> Result<BTreeSet<Actor>, StoreError> {
    let mut certificates = BTreeSet::new();
    for grant in grants_from(source, &[])? {
        if grant.role == Role::Administrator
            && let Some(grantee) = grant.grantee.credential()
            && denied_by(source, &grantee, None)?.is_none()
        {
            certificates.extend(credentials_from(source, &grantee)?);
        }
    }

    certificates.retain(|credential| matches!(credential, Actor::Operator(_)));
    Ok(certificates)
}

/// The valid tokens whose creator is denied or is no longer an administrator, ordered by id.
#[derive(Debug, Default)]
pub struct OrphanedTokens {
    /// The tokens of service accounts.
    pub service: Vec<ServiceToken>,
    /// The enrolment tokens.
    pub enrolment: Vec<Token>,
}

/// Returns the orphaned tokens that still work at `now`. This reads all tokens, so it is not for
/// the state machine.
pub fn orphaned_tokens(store: &impl Store, now: Timestamp) -> Result<OrphanedTokens, StoreError> {
    let mut creators = CreatorCache::default();
    let mut orphaned = OrphanedTokens::default();
    for token in service_tokens(store)? {
        if now < token.expires_at
            && creators.has_lost_access(store, &token.issued_by, token.certificate)?
        {
            orphaned.service.push(token);
        }
    }

    for token in all_tokens(store)? {
        if token.admits(now).is_ok()
            && creators.has_lost_access(store, &token.issued_by, token.certificate)?
        {
            orphaned.enrolment.push(token);
        }
    }

    Ok(orphaned)
}

/// A cache of [`has_lost_access`], because thousands of enrolment tokens have only a few creators.
#[derive(Default)]
struct CreatorCache {
    verdicts: BTreeMap<(Actor, Option<Fingerprint>), bool>,
}

impl CreatorCache {
    fn has_lost_access(
        &mut self,
        store: &impl Store,
        creator: &Actor,
        certificate: Option<Fingerprint>,
    ) -> Result<bool, StoreError> {
        let credential = (creator.clone(), certificate);
        if let Some(verdict) = self.verdicts.get(&credential) {
            return Ok(*verdict);
        }

        let verdict = has_lost_access(store, creator, certificate)?;
        self.verdicts.insert(credential, verdict);
        Ok(verdict)
    }
}

/// Returns whether the certificate that created a token is denied, or whether its creator can no
/// longer act as an administrator with any credential.
fn has_lost_access(
    store: &impl Store,
    creator: &Actor,
    certificate: Option<Fingerprint>,
) -> Result<bool, StoreError> {
    if denied_by(store, creator, certificate.map(Into::into))?.is_some() {
        return Ok(true);
    }

    let settings = settings_from(store, &[SettingGroup::Login])?;
    for credential in credentials_from(store, creator)? {
        if can_authenticate(&settings, &credential) && is_still_administrator(store, &credential)? {
            return Ok(false);
        }
    }

    Ok(true)
}
