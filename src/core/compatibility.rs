//! Detects preview releases, which cannot work together with this release. Upgrading from a preview
//! requires a backup and a restore (docs/operate/upgrade.md).

/// The remedy that every error about a preview's data directory, server or invitation includes.
pub const UPGRADE_REMEDY: &str = "From a preview, the upgrade is a backup and a restore: stop all \
    servers, run `holdfast backup from-data-dir` of the old program on each, and restore the \
    newest backup with the new program (see \"Upgrade from a preview\" in the manual)";

/// The version of the protocols between servers, and between an inviter and a new server. A feature
/// that can be added in a rolling upgrade does not change this version. It raises the state version
/// instead.
pub const PROTOCOL_VERSION: u32 = 3;

/// The error that two programs cannot be part of one cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a preview of Holdfast and a later version can't work together. {UPGRADE_REMEDY}")]
pub struct MixedVersions;

/// Checks the protocol version that another program has stated. Release 0.1.0 states no version,
/// which arrives as 0.
///
/// # Errors
/// Fails for a preview, which states a lower version. A higher version is accepted, because the
/// newer program decides whether the two are compatible.
pub const fn check_protocol(stated: u32) -> Result<(), MixedVersions> {
    if stated < PROTOCOL_VERSION { Err(MixedVersions) } else { Ok(()) }
}
