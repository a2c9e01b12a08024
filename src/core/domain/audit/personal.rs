//! The personal parts of an audit record, and their erasure.
//!
//! The hash chain covers a salted digest of each part instead of its fields. Erasing a part removes
//! its fields and its salt and keeps the digest, so the record's hash does not change. Without the
//! salt, the digest cannot be used to test a guess of the fields.

use std::str::FromStr;

use crate::domain::{Actor, FieldError};
use crate::hash::sha256;

/// 128 random bits that make a digest of guessable fields unguessable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Salt(pub [u8; 16]);

impl Salt {
    /// Derives the salt of one part of the audit record `sequence` from the salt of a command. The
    /// derivation is one-way, so a salt that is kept reveals nothing about one that was erased.
    pub fn derive(&self, sequence: u64, part: PersonalPart) -> Self {
        let label = b"holdfast audit salt v1\0".as_slice();
        let input = [label, &self.0, &sequence.to_be_bytes(), part.as_str().as_bytes()].concat();
        let hash = sha256(&input);

        let mut salt = Self::default();
        for (byte, hashed) in salt.0.iter_mut().zip(hash) {
            *byte = hashed;
        }
        salt
    }
}

crate::named_enum! {
    /// A group of an audit record's fields that is erased as a whole.
    #[derive(PartialOrd, Ord)]
    pub enum PersonalPart {
        /// Who made the request: the actor, the display name and the client address.
        Caller = "caller",
        /// Whom the request concerned: the user, host name, reason text, ticket and personal
        /// details.
        Subject = "subject",
    }
}

/// The value from which the digest of a personal part is obtained: the salt while the part is
/// present, or the digest itself after an erasure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Commitment {
    /// The part's fields are present, and are hashed with this salt.
    Salted(Salt),
    /// The part's fields and its salt were erased.
    Erased {
        /// The digest that the fields and the salt had.
        digest: [u8; 32],
        /// Sequence number of the `erasure` record that lists this part.
        by: u64,
    },
}

/// The stored fields of a [`Commitment`]. Those that do not apply are empty or 0.
#[derive(Debug, Clone, Copy)]
pub struct CommitmentFields<'a> {
    /// The salt of a part that has not been erased.
    pub salt: &'a [u8],
    /// The digest of an erased part.
    pub digest: &'a [u8],
    /// The sequence number of the `erasure` record.
    pub erased_by: u64,
}

impl Commitment {
    /// Creates a commitment from its three encoded fields: either a salt alone, or a digest and the
    /// sequence number of an `erasure` record.
    pub fn from_fields(
        field: &'static str,
        salt: &[u8],
        digest: &[u8],
        erased_by: u64,
    ) -> Result<Self, FieldError> {
        // Sequence numbers start at 1, so 0 means that no `erasure` record is named.
        let is_erased = erased_by > 0;
        match (salt.try_into(), digest.try_into()) {
            (Ok(salt), _) if digest.is_empty() && !is_erased => Ok(Self::Salted(Salt(salt))),
            (_, Ok(digest)) if salt.is_empty() && is_erased => {
                Ok(Self::Erased { digest, by: erased_by })
            }
            _ => Err(FieldError::new(
                field,
                "must have a salt of 16 bytes, or a digest of 32 bytes and erased_by",
            )),
        }
    }

    /// Returns the salt, the digest and the sequence number of the `erasure` record.
    pub const fn fields(&self) -> CommitmentFields<'_> {
        match self {
            Self::Salted(salt) => CommitmentFields { salt: &salt.0, digest: &[], erased_by: 0 },
            Self::Erased { digest, by } => CommitmentFields { salt: &[], digest, erased_by: *by },
        }
    }

    /// Returns true if the part was erased.
    pub const fn is_erased(&self) -> bool {
        matches!(self, Self::Erased { .. })
    }
}

impl Default for Commitment {
    fn default() -> Self {
        Self::Salted(Salt::default())
    }
}

/// The parts of earlier audit records that an `erasure` record has erased. Both lists are empty in
/// every other record.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ErasedParts {
    /// The sequence numbers of the records whose caller was erased, ascending.
    pub callers: Vec<u64>,
    /// The sequence numbers of the records whose subject was erased, ascending.
    pub subjects: Vec<u64>,
}

impl ErasedParts {
    /// Returns the sequence numbers of the records of which `part` was erased.
    pub fn of(&self, part: PersonalPart) -> &[u64] {
        match part {
            PersonalPart::Caller => &self.callers,
            PersonalPart::Subject => &self.subjects,
        }
    }
}

crate::named_enum! {
    /// The kind of an audit record's caller. It identifies nobody, so it outlasts an erasure.
    #[derive(Default)]
    pub enum CallerKind {
        /// The command could not be decoded.
        #[default]
        Unknown = "unknown",
        /// A server of the cluster.
        Node = "node",
        /// The agent of a device.
        Agent = "agent",
        /// A person with an operator certificate.
        Operator = "operator",
        /// A person who logged in through an OIDC provider.
        Oidc = "oidc",
        /// A person who logged in with Active Directory.
        Directory = "directory",
        /// A person who logged in and requested their own device's key.
        SelfService = "self-service",
        /// A program with the token of a service account.
        Service = "service",
    }
}

impl CallerKind {
    /// Returns the kind of `actor`, for any request other than self-service.
    pub const fn of(actor: &Actor) -> Self {
        match actor {
            Actor::Node(_) => Self::Node,
            Actor::Agent(_) => Self::Agent,
            Actor::Operator(_) => Self::Operator,
            Actor::Oidc(person) if person.issuer().is_none() => Self::Directory,
            Actor::Oidc(_) => Self::Oidc,
            Actor::Service(_) => Self::Service,
        }
    }
}

impl FromStr for CallerKind {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        Self::parse(text)
            .ok_or_else(|| FieldError::new("caller_kind", "is not the name of a kind of caller"))
    }
}
