//! The versions by which programs recognise those of 0.1.0, from which the upgrade is a backup and
//! a restore (docs/operate/upgrade.md).

/// The remedy in every refusal of a data directory, a server or a client of 0.1.0.
pub const UPGRADE_REMEDY: &str = "From 0.1.0, the upgrade is a backup and a restore: stop all servers, run \
    `holdfast backup from-data-dir` of 0.1.0, and restore that backup with the new version (see \"Upgrade from 0.1.0\" in the manual)";

/// The product in the user agent by which a gRPC client states that it was written for this API.
/// Unlike other metadata, a user agent is set once for a channel, in every gRPC library.
pub const API_PRODUCT: &str = "holdfast-api/2";

/// The version of the protocols between servers, and between an inviter and a new server. Features
/// that a rolling upgrade adds raise the state version instead.
pub const PROTOCOL_VERSION: u32 = 2;

/// The error that two programs cannot be part of one cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("Holdfast 0.1.0 and a later version can't work together. {UPGRADE_REMEDY}")]
pub struct MixedVersions;

/// Checks the protocol version that another program has stated. 0.1.0 states none, which is 0.
///
/// # Errors
/// Fails for 0.1.0. A later program decides for itself whether it works with this one.
pub const fn check_protocol(stated: u32) -> Result<(), MixedVersions> {
    if stated < PROTOCOL_VERSION { Err(MixedVersions) } else { Ok(()) }
}
