//! Installations: the owners of keys.
//!
//! A device id is a firmware UUID, which is no secret, so it proves nothing. An installation is one
//! enrolment together with its renewals, and only the holder of its private key can act as it. See
//! `docs/decisions/2026-12-27-a-key-belongs-to-an-installation.md`.

use std::collections::BTreeSet;

use holdfast_core::domain::{Fingerprint, ProtectorId, Text, User};
use sha2::{Digest as _, Sha256};

/// The id of an installation: the fingerprint of its first certificate.
pub type InstallationId = Fingerprint;

/// What one installation last reported about itself. No other installation can change it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Installation {
    pub(crate) host_name: Text,
    /// The users who may obtain this installation's keys through self-service.
    pub(crate) users: Vec<User>,
    /// The ids of the recovery keys that the installation reported on its volumes, including keys
    /// that it did not escrow.
    pub(crate) recovery_keys: BTreeSet<ProtectorId>,
}

impl Installation {
    /// Returns this installation's entries in the claims index: one for each user, recovery key id
    /// and host name that it reported.
    pub(crate) fn claims(&self) -> BTreeSet<Claim> {
        let users = self.users.iter().map(Claim::user);
        let keys = self.recovery_keys.iter().copied().map(Claim::key);
        users.chain(keys).chain(Claim::host_name(&self.host_name)).collect()
    }
}

/// A hash of a user, host name or recovery key id that an installation reports, used as an index
/// key. Any device can claim anything, so claims are used to find records and to restrict access,
/// and never to grant it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Claim(pub(crate) [u8; 16]);

impl Claim {
    /// Returns the index hash under which installations that report this user are found. It ignores
    /// case as [`User::is_same`] does.
    pub(crate) fn user(user: &User) -> Self {
        let account = format!("{}\0{}", user.domain(), user.name());
        Self::new(b"user", account.to_ascii_lowercase().as_bytes())
    }

    /// Returns the index hash under which installations that report this host name are found,
    /// ignoring its domain and case; `None` for an empty name.
    pub(crate) fn host_name(name: &Text) -> Option<Self> {
        let short = name.as_str().split('.').next().filter(|short| !short.is_empty())?;
        Some(Self::new(b"host", short.to_ascii_lowercase().as_bytes()))
    }

    /// Returns the index hash under which installations that report a recovery key with this id are
    /// found.
    pub(crate) fn key(id: ProtectorId) -> Self {
        Self::new(b"key ", id.as_bytes())
    }

    fn new(kind: &[u8; 4], value: &[u8]) -> Self {
        let hash = Sha256::new().chain_update(kind).chain_update(value).finalize();
        let mut bytes = [0; 16];
        bytes.iter_mut().zip(hash).for_each(|(byte, hashed)| *byte = hashed);
        Self(bytes)
    }
}
