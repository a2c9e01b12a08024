//! TLS: decides which peers may connect, before any byte of a request is read.
//!
//! The client, peer and enrolment ports use TLS 1.3 only (rustls with aws-lc-rs) and HTTP/2 by
//! ALPN. Connections to a syslog server also require TLS 1.3. The portal port and outgoing HTTPS
//! allow TLS 1.2 as well, because browsers, proxies and providers are outside our control.
//!
//! Both main ports use mutual TLS, except that the client port makes the certificate optional when
//! users authenticate with tokens. The client port accepts certificates of the agent CA and the
//! operator CA, and the peer port those of the node CA. The enrolment port requests no certificate.
//! The `auth` module maps certificates to identities; this module checks only a peer node's name,
//! on the dialling side.
//!
//! Early data is disabled, and private keys are never printed.

mod config;
mod connect;
mod error;
mod identity;
mod incoming;

pub use config::{
    ClientCertificate, browser_port_config, client_port_config, enrolment_port_config,
    peer_port_config, provider_config, syslog_client_config,
};
pub use config::{client_config, peer_client_config};
pub use connect::{Connector, describe_connect_error};
pub use error::TlsError;
pub use identity::Identity;
pub use incoming::{
    AnonymousLimits, Conn, ConnectionCounters, ConnectionCounts, Incoming, IncomingOptions,
    PeerCertificates, incoming,
};

#[cfg(test)]
mod tests;
