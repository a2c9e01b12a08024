//! The server's certificate and the CAs that it trusts: read from files, and checked as a whole.

use std::sync::Arc;

use holdfast_auth::Authorities;
use holdfast_core::crypto::{Authority, Purpose, chain_begins};
use holdfast_core::domain::Actor;
use holdfast_core::tls::{
    Identity, Nameless, browser_port_config, client_port_config, peer_port_config,
};

use super::config::Config;
use super::error::ServeError;
use super::webhook::Webhook;

/// The node's certificate and those who may vouch for others.
pub struct Credentials {
    /// The node's own.
    pub identity: Identity,
    /// The three CAs.
    pub authorities: Arc<Authorities>,
}

impl Credentials {
    /// Reads them from their files, and checks that they are those of this node and can be used for all that the server
    /// uses them for. `config check` does the same.
    ///
    /// # Errors
    /// Names the key of what can't be used.
    pub fn load(config: &Config) -> Result<Self, ServeError> {
        let authority = |key, name, path| {
            Authority::from_pem_file(name, path)
                .map_err(|source| ServeError::Authority { key, source })
        };
        let tls = &config.tls;
        let authorities = Authorities::new(
            authority("tls.node_ca", "node", &tls.node_ca)?,
            authority("tls.agent_ca", "agent", &tls.agent_ca)?,
            authority("tls.operator_ca", "operator", &tls.operator_ca)?,
        )
        .map_err(ServeError::Authorities)?;
        let identity = Identity::load(&tls.cert, &tls.key).map_err(ServeError::Identity)?;
        identity
            .expect(config.cluster_id, &Actor::Node(config.node_id))
            .map_err(ServeError::Identity)?;
        identity.node_signer(config.cluster_id, config.node_id).map_err(ServeError::Identity)?;
        // The others trust the same CA. As of when it began: that it has ended is said by the alarm for that.
        let vouched = chain_begins(identity.chain())
            .and_then(|begin| authorities.node().verify(identity.chain(), Purpose::Server, begin));
        vouched.map_err(|error| ServeError::Identity(error.into()))?;
        client_port_config(
            &authorities.agent(),
            &authorities.operator(),
            &identity,
            Nameless::Refused,
        )
        .map_err(ServeError::Identity)?;
        peer_port_config(&authorities.node(), &identity).map_err(ServeError::Identity)?;
        let portal = config.portal.as_ref();
        let portal =
            portal.map(|own| browser_port_config(&authorities.operator(), (&own.cert, &own.key)));
        portal.transpose().map_err(ServeError::Portal)?;
        config.audit.webhook.as_ref().map(Webhook::new).transpose()?;
        Ok(Self { identity, authorities: Arc::new(authorities) })
    }
}
