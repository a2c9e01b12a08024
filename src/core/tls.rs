//! TLS: decides which peers may connect, before any byte of a request is read.
//!
//! The client and peer ports use TLS 1.3 only (rustls with aws-lc-rs) and HTTP/2 by ALPN.
//! Connections to a syslog server also require TLS 1.3. The portal port and outgoing HTTPS allow
//! TLS 1.2 as well, because browsers, proxies and providers are outside our control.
//!
//! The peer port requires a certificate of the node CA. The client port accepts certificates of the
//! agent CA and the operator CA, and also clients without one: enrolling devices, and users with an
//! access token.
//!
//! The `auth` module maps certificates to identities; this module checks only a peer node's name,
//! on the dialling side.
//!
//! Early data is disabled, and private keys are never printed.

mod config;
mod conn;
mod connect;
pub mod directory;
mod error;
mod expired;
mod identity;
mod incoming;
mod own_key;
mod proxy_protocol;
mod unauthenticated;

pub use config::{
    anonymous_port_config, browser_port_config, browser_signing_key, client_port_config,
    peer_port_config, provider_config, syslog_client_config,
};
pub use config::{client_config, peer_client_config, probe_client_config, renewal_client_config};
pub use conn::{Conn, PeerCertificates};
pub use connect::{ClientStream, Connector, connect, handshake};
pub use error::TlsError;
pub use identity::Identity;
pub use incoming::{
    AnonymousLimits, ConnectionCounters, ConnectionCounts, Incoming, IncomingOptions, incoming,
};
pub use unauthenticated::{EvictableSlots, Eviction, Lease};

#[cfg(test)]
mod tests;
