//! Authentication: derives a caller from a certificate or a verified token.
//!
//! A certificate's URI states the claimed identity, and the issuing CA determines whether the claim
//! is allowed. A chain must therefore end at the CA for its kind: the agent CA cannot issue
//! operator certificates.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use holdfast_core::crypto::{AnchoredLeaf, Authority, CertificateError, Leaf, Purpose};
use holdfast_core::domain::{
    Actor, ClusterId, Fingerprint, LoginClaims, OidcSubject, OperatorName, PresentedCertificate,
    ProviderGroup, SpiffeError, Text, Timestamp, User, UserCertificate,
};
use holdfast_core::tls::PeerCertificates;
use parking_lot::RwLock;
use rustls_pki_types::CertificateDer;

use super::token::TokenError;

/// The trusted CAs for nodes, agents and operators. Clones share the CAs and see replacements.
#[derive(Debug, Clone)]
pub struct Authorities(Arc<RwLock<AuthoritySet>>);

#[derive(Debug, Clone)]
struct AuthoritySet {
    node: Authority,
    /// The configured agent CA.
    agent: Authority,
    /// The agent CAs that the cluster created.
    own_agents: Vec<CertificateDer<'static>>,
    /// All trusted agent CAs: the configured ones (`agent`) and the cluster's own (`own_agents`).
    agents: Authority,
    operator: Authority,
    /// Number of times that the configured CAs have been replaced. A change invalidates cached
    /// authentications.
    generation: u64,
}

impl AuthoritySet {
    /// Replaces the cluster's own agent CAs.
    fn with_own_agents(
        self,
        own_agents: Vec<CertificateDer<'static>>,
    ) -> Result<Self, IdentityError> {
        let agents = self.agent.extended_with(&own_agents)?;
        if agents.overlaps(&self.node) || agents.overlaps(&self.operator) {
            return Err(IdentityError::SharedCa);
        }

        Ok(Self { agents, own_agents, ..self })
    }
}

impl Authorities {
    /// Creates the set of trusted CAs from the node, agent and operator CAs, which must not share a
    /// key.
    ///
    /// # Errors
    /// Returns [`IdentityError::SharedCa`] if two of them do.
    pub fn new(
        node: Authority,
        agent: Authority,
        operator: Authority,
    ) -> Result<Self, IdentityError> {
        if node.overlaps(&agent) || node.overlaps(&operator) || agent.overlaps(&operator) {
            return Err(IdentityError::SharedCa);
        }

        let agents = agent.clone();
        let cas =
            AuthoritySet { node, agent, own_agents: Vec::new(), agents, operator, generation: 0 };
        Ok(Self(Arc::new(RwLock::new(cas))))
    }

    /// Replaces the configured CAs with those of `others`, and keeps the cluster's own agent CAs.
    /// All callers are authenticated again, including those on open connections.
    ///
    /// # Errors
    /// Returns [`IdentityError::SharedCa`], and changes nothing, if one of the cluster's own agent
    /// CAs is among the new node or operator CAs.
    pub fn replace(&self, others: &Self) -> Result<(), IdentityError> {
        let others = others.0.read().clone();

        let mut cas = self.0.write();
        let generation = cas.generation.saturating_add(1);
        *cas = AuthoritySet { generation, ..others.with_own_agents(cas.own_agents.clone())? };
        Ok(())
    }

    /// Returns the number of times the CAs have been replaced since startup.
    pub fn generation(&self) -> u64 {
        self.0.read().generation
    }

    /// Sets the cluster's own agent CAs, which are trusted in addition to the configured one.
    ///
    /// # Errors
    /// Fails, and changes nothing, if a certificate is not a CA's or is also the node CA or the
    /// operator CA.
    pub fn set_own_agents(
        &self,
        own_agents: Vec<CertificateDer<'static>>,
    ) -> Result<(), IdentityError> {
        let mut cas = self.0.write();
        *cas = cas.clone().with_own_agents(own_agents)?;
        Ok(())
    }

    pub fn node(&self) -> Authority {
        self.0.read().node.clone()
    }

    /// Returns all agent CAs: the configured one and those that the cluster created.
    pub fn agent(&self) -> Authority {
        self.0.read().agents.clone()
    }

    /// Returns the configured agent CA, without those that the cluster created.
    pub fn configured_agent(&self) -> Authority {
        self.0.read().agent.clone()
    }

    pub fn operator(&self) -> Authority {
        self.0.read().operator.clone()
    }

    /// Returns true if the CA of a user's certificate is still trusted.
    pub fn trusts(&self, certificate: &UserCertificate) -> bool {
        let cas = self.0.read();
        cas.operator.certificates().iter().any(|der| Fingerprint::of(der) == certificate.issuer)
    }

    /// Maps an index into [`Authorities::agent`] to the number of the cluster's own CA, or to 0 for
    /// a configured CA.
    fn agent_ca_number(&self, anchor_index: usize) -> u32 {
        let configured_count = self.0.read().agent.certificates().len();

        // The configured CAs come first in the list. The cluster's own CAs follow and are numbered
        // from 1, so the subtraction saturates at 0 for every configured CA.
        let number = anchor_index.saturating_add(1).saturating_sub(configured_count);
        u32::try_from(number).unwrap_or(u32::MAX)
    }

    /// Returns the CA that may certify `actor`, or `None` for a login or a service account, which
    /// have no certificates.
    fn for_actor(&self, actor: &Actor) -> Option<Authority> {
        match actor {
            Actor::Node(_) => Some(self.node()),
            Actor::Agent(_) => Some(self.agent()),
            Actor::Operator(_) => Some(self.operator()),
            Actor::Oidc(_) | Actor::Service(_) => None,
        }
    }
}

/// The reason why a caller could not be authenticated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// The caller's certificate is missing or not valid for its kind of actor.
    #[error("{0}")]
    Certificate(#[from] CertificateError),
    /// The certificate's URI is not a valid identity in this cluster.
    #[error("{0}")]
    Name(#[from] SpiffeError),
    /// Two CAs share a key, so the kinds of actors cannot be distinguished.
    #[error("the CAs of nodes, agents and operators must be different")]
    SharedCa,
    /// The certificate was valid when the connection was opened and has since expired.
    #[error("the certificate has expired")]
    Expired,
    /// The caller presented an invalid token, regardless of any certificate.
    #[error("{0}")]
    Token(#[from] TokenError),
}

/// An authenticated caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    actor: Actor,
    not_before: Timestamp,
    not_after: Timestamp,
    serial: String,
    certificate: Option<PresentedCertificate>,
    /// The certificate's own fingerprint, if it is a renewal.
    renewal: Option<Fingerprint>,
    /// The fingerprint of the CA's certificate, if the caller is a user with a certificate.
    issuer: Option<Fingerprint>,
    address: Option<IpAddr>,
    claims: LoginClaims,
    accounts: Vec<User>,
    /// Whether the person who has logged in had a role when their groups were last asserted.
    has_role: bool,
    /// The error to report if the person turns out to have no role. It describes the groups in the
    /// verified token.
    no_role_error: Option<Arc<TokenError>>,
}

/// What the audit record of a refused call states about its caller.
#[derive(Debug, Clone, Copy)]
pub struct Origin<'a> {
    pub actor: &'a Actor,
    /// The IP address from which the caller connected, if known.
    pub address: Option<IpAddr>,
    /// The display name of a person who has logged in.
    pub display_name: Option<&'a Text>,
}

impl<'a> From<(&'a Actor, Option<IpAddr>)> for Origin<'a> {
    fn from((actor, address): (&'a Actor, Option<IpAddr>)) -> Self {
        Self { actor, address, display_name: None }
    }
}

impl Caller {
    /// Creates a caller that was authenticated without a certificate, as in a simulation. For
    /// certificates, the server uses only [`identify`].
    pub fn authenticated(actor: Actor, not_after: Timestamp, serial: impl Into<String>) -> Self {
        Self {
            actor,
            not_before: Timestamp::default(),
            not_after,
            serial: serial.into(),
            certificate: None,
            renewal: None,
            issuer: None,
            address: None,
            claims: LoginClaims::default(),
            accounts: Vec::new(),
            has_role: false,
            no_role_error: None,
        }
    }

    /// Creates a caller from a verified token or login: its expiry, what it asserts, and the
    /// connection's certificate, if any.
    pub fn from_token(
        subject: OidcSubject,
        not_after: Timestamp,
        claims: LoginClaims,
        certificate: Option<Fingerprint>,
    ) -> Self {
        let certificate = certificate.map(PresentedCertificate::from);
        Self {
            certificate,
            claims,
            ..Self::authenticated(Actor::Oidc(subject), not_after, String::new())
        }
    }

    /// Creates the caller that has presented a valid token of a service account.
    pub fn from_service_token(
        account: OperatorName,
        not_after: Timestamp,
        claims: LoginClaims,
    ) -> Self {
        Self { claims, ..Self::authenticated(Actor::Service(account), not_after, String::new()) }
    }

    /// Creates the caller of a login link: the user whose certificate created the link.
    pub fn from_login_link(
        actor: Actor,
        certificate: UserCertificate,
        claims: LoginClaims,
    ) -> Self {
        let UserCertificate { first, renewal, issuer, not_before, not_after } = certificate;
        Self {
            not_before,
            certificate: Some(first.into()),
            renewal,
            issuer: Some(issuer),
            claims,
            ..Self::authenticated(actor, not_after, String::new())
        }
    }

    /// Returns the caller as the self-service port knows them: the same person, without roles.
    #[must_use]
    pub fn for_self_service_only(self) -> Self {
        let claims = LoginClaims { is_self_service_only: true, ..self.claims };
        Self { claims, has_role: false, ..self }
    }

    /// Returns the facts about a user's certificate; `None` for all other callers.
    pub fn user_certificate(&self) -> Option<UserCertificate> {
        let Self { renewal, not_before, not_after, .. } = *self;
        let first = self.certificate?.fingerprint;
        let issuer = self.issuer?;
        Some(UserCertificate { first, renewal, issuer, not_before, not_after })
    }

    /// Adds the device accounts that the OIDC provider attributes to the user.
    #[must_use]
    pub fn with_accounts(self, accounts: Vec<User>) -> Self {
        Self { accounts, ..self }
    }

    /// Sets the error that explains why the token's groups give no role.
    #[must_use]
    pub(crate) fn with_no_role_error(self, error: TokenError) -> Self {
        Self { no_role_error: Some(Arc::new(error)), ..self }
    }

    /// Replaces the asserted groups by those that have a grant, and records whether the person has
    /// a role.
    #[must_use]
    pub fn with_granted_groups(self, groups: BTreeSet<ProviderGroup>, has_role: bool) -> Self {
        Self { claims: LoginClaims { groups, ..self.claims }, has_role, ..self }
    }

    /// Creates a caller like [`Caller::authenticated`], with a start of validity.
    #[cfg(any(test, feature = "testing"))]
    pub fn authenticated_between(
        actor: Actor,
        not_before: Timestamp,
        not_after: Timestamp,
        serial: &str,
    ) -> Self {
        Self { not_before, ..Self::authenticated(actor, not_after, serial) }
    }

    /// Sets the IP address from which the caller connected.
    #[must_use]
    pub fn with_address(self, remote: SocketAddr) -> Self {
        Self { address: Some(remote.ip().to_canonical()), ..self }
    }

    pub const fn actor(&self) -> &Actor {
        &self.actor
    }

    /// Returns the start of the validity of the caller's certificate; zero for a caller with a
    /// token.
    pub const fn not_before(&self) -> Timestamp {
        self.not_before
    }

    /// Returns the time at which the caller's certificate or access token expires.
    pub const fn not_after(&self) -> Timestamp {
        self.not_after
    }

    /// Returns the serial number of the caller's certificate in hexadecimal; empty for a caller
    /// with a token.
    pub fn serial(&self) -> &str {
        &self.serial
    }

    /// Returns the certificate that authenticated the caller or accompanied its token, if any. For
    /// a renewed certificate of a server or a user, returns the original certificate, so that a
    /// denial of the original also applies to its renewals.
    pub const fn certificate(&self) -> Option<PresentedCertificate> {
        self.certificate
    }

    /// Returns the fingerprint of the presented certificate if it is a renewal, and therefore
    /// differs from that in [`Caller::certificate`].
    pub const fn renewal(&self) -> Option<Fingerprint> {
        self.renewal
    }

    /// Returns the IP address from which the caller connected, if known.
    pub const fn address(&self) -> Option<IpAddr> {
        self.address
    }

    /// Returns the caller's identity and, if known, its IP address.
    pub const fn origin(&self) -> Origin<'_> {
        let display_name = Some(&self.claims.display_name);
        Origin { actor: &self.actor, address: self.address, display_name }
    }

    /// Returns what was asserted about a person who logged in. Empty for a caller with a
    /// certificate.
    pub const fn claims(&self) -> &LoginClaims {
        &self.claims
    }

    /// Returns whether a person who has logged in had a role when their groups were last asserted.
    /// It selects the lifetime of a session and the concurrency limit, and authorises nothing.
    pub const fn has_role(&self) -> bool {
        self.has_role
    }

    /// Returns whether a person who has logged in has a role or may use self-service.
    pub const fn has_access(&self) -> bool {
        self.has_role || !self.accounts.is_empty()
    }

    /// Returns why the groups of the caller's token give no role, or `None` if the caller did not
    /// come with a token of the OIDC provider.
    pub fn no_role_error(&self) -> Option<&TokenError> {
        self.no_role_error.as_deref()
    }

    /// Returns the device accounts that the OIDC provider attributes to the user. Empty for a
    /// caller with a certificate.
    pub fn accounts(&self) -> &[User] {
        &self.accounts
    }

    /// Checks that the caller's certificate or token has not expired. Called for each request,
    /// because a connection may outlive its certificate.
    ///
    /// # Errors
    /// Returns [`IdentityError::Expired`].
    pub fn check_valid(&self, now: Timestamp) -> Result<(), IdentityError> {
        if now <= self.not_after { Ok(()) } else { Err(IdentityError::Expired) }
    }
}

/// Authenticates the peer of a connection by its certificate chain.
pub fn identify(
    peer: &PeerCertificates,
    authorities: &Authorities,
    cluster: ClusterId,
    now: Timestamp,
) -> Result<Caller, IdentityError> {
    let leaf_der = peer.chain().first().ok_or(CertificateError::Missing)?;
    // Read the claimed identity first, because it determines which CA must have issued the
    // certificate.
    let actor = Actor::from_spiffe_uri(&Leaf::read(leaf_der)?.uri, cluster)?;
    let authority = authorities.for_actor(&actor).ok_or(SpiffeError::Malformed)?;
    let AnchoredLeaf { leaf, anchor_index } =
        authority.verify_with_anchor(peer.chain(), Purpose::Client, now)?;

    let is_agent = matches!(actor, Actor::Agent(_));
    let agent_ca = is_agent.then(|| authorities.agent_ca_number(anchor_index));

    let leaf_fingerprint = Fingerprint::of(leaf_der);
    // Ignore `renews` in an agent's certificate. A device's fingerprint proves which keys belong to
    // the device, so the holder of a stolen agent CA must not be able to claim the fingerprint of
    // another certificate.
    let first_fingerprint = if is_agent { None } else { leaf.renews };
    let fingerprint = first_fingerprint.unwrap_or(leaf_fingerprint);

    let issuer = if matches!(actor, Actor::Operator(_)) {
        authority.certificates().get(anchor_index).map(|der| Fingerprint::of(der))
    } else {
        None
    };

    let caller = Caller {
        actor,
        not_before: leaf.not_before,
        not_after: leaf.not_after,
        serial: leaf.serial,
        certificate: Some(PresentedCertificate { fingerprint, agent_ca }),
        renewal: first_fingerprint.is_some().then_some(leaf_fingerprint),
        issuer,
        address: None,
        claims: LoginClaims::default(),
        accounts: Vec::new(),
        has_role: false,
        no_role_error: None,
    };
    Ok(caller.with_address(peer.remote()))
}

/// Calls [`identify`] once per connection, and again after the CAs are replaced. Other calls return
/// the cached result after checking that the certificate is still valid.
pub fn identify_cached(
    peer: &PeerCertificates,
    authorities: &Authorities,
    cluster: ClusterId,
    now: Timestamp,
) -> Result<Arc<Caller>, IdentityError> {
    let caller = peer.memo(authorities.generation(), || {
        identify(peer, authorities, cluster, now).map(Arc::new)
    })?;
    caller.check_valid(now)?;
    Ok(caller)
}

#[cfg(test)]
mod tests;
