//! Fence orders, which stop a server that a restore has superseded.
//! `docs/reference/formats-backup.md` specifies the bytes.

use bytes::Bytes;

use super::backup::sign_as_root;
use super::signing::{Signer, verify};
use super::{BackupAuthority, CertificateError, CryptoError, Leaf, RootKey};
use crate::domain::{ClusterId, FieldError, Incarnation, NodeId, RequestId, Timestamp};

const LABEL: &[u8] = b"holdfast fence order v1\0";
/// Length of each of the two signatures, in bytes.
const SIGNATURE_BYTES: usize = 64;
/// Maximum length of an order, in bytes. Most of it is the administrator's certificate chain.
const MAX_ORDER_BYTES: usize = 8192;

/// The signed fields of a fence order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FenceFields {
    /// A random id. A server uses it to recognise an order that has since been undone. A hash of
    /// the order could not serve as the id, because anyone can turn an ECDSA signature into a
    /// second valid one and so change the hash.
    pub id: RequestId,
    pub cluster: ClusterId,
    /// The data directory of the server to stop.
    pub incarnation: Incarnation,
    /// The server to stop.
    pub node: NodeId,
    /// The generation of the restored cluster. A server obeys the order only if its own generation
    /// is lower.
    pub generation: u64,
    /// The term of the last log entry in the restored backup.
    pub backup_term: u64,
    /// The index of the last log entry in the restored backup.
    pub backup_index: u64,
    /// The time of the last log entry in the restored backup.
    pub backup_time: Timestamp,
    /// The time at which the administrator's certificate must have been valid.
    pub signed_at: Timestamp,
}

/// A well-formed fence order. Its two signatures are not verified yet; the recipient must verify
/// them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FenceOrder {
    fields: FenceFields,
    chain: Vec<Bytes>,
    root_signature: Bytes,
    user_signature: Bytes,
}

impl FenceOrder {
    /// Signs an order with the root key, and with the private key (PKCS #8, DER) of a user's
    /// certificate chain (DER, leaf first).
    pub fn sign(
        fields: FenceFields,
        root: &RootKey,
        chain: Vec<Bytes>,
        private_key: &[u8],
    ) -> Result<Self, CryptoError> {
        let statement = encode_statement(&fields, &chain);
        let root_signature = sign_as_root(root, fields.cluster, &statement)?.to_vec().into();
        let user_signature = Signer::new(&chain, private_key)?.sign(&statement)?;
        Ok(Self { fields, chain, root_signature, user_signature })
    }

    /// Parses an order without verifying it.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, FieldError> {
        if bytes.len() <= MAX_ORDER_BYTES
            && let Some(order) = parse(bytes)
        {
            return Ok(order);
        }
        Err(FieldError::new("order", "must be a fence order of at most 8192 bytes"))
    }

    /// Encodes the order.
    pub fn to_bytes(&self) -> Bytes {
        let statement = encode_statement(&self.fields, &self.chain);
        [statement.as_slice(), &self.root_signature, &self.user_signature].concat().into()
    }

    /// Returns the signed fields.
    pub const fn fields(&self) -> &FenceFields {
        &self.fields
    }

    /// Verifies that the holder of the root key of `authority` has signed the order.
    pub fn verify_root_key(&self, authority: &BackupAuthority) -> Result<(), CryptoError> {
        authority.verify_root(&encode_statement(&self.fields, &self.chain), &self.root_signature)
    }

    /// Verifies the user's signature, and returns that user's certificate chain, which the caller
    /// must authenticate and authorise.
    pub fn verify_user_signature(&self) -> Result<&[Bytes], CryptoError> {
        let leaf = Leaf::read(self.chain.first().ok_or(CertificateError::Missing)?)?;
        verify(&leaf, &encode_statement(&self.fields, &self.chain), &self.user_signature)?;
        Ok(&self.chain)
    }
}

fn encode_statement(fields: &FenceFields, chain: &[Bytes]) -> Vec<u8> {
    let ids = [*fields.id.as_bytes(), *fields.cluster.as_bytes(), *fields.incarnation.as_bytes()];
    let numbers = [
        fields.node.get(),
        fields.generation,
        fields.backup_term,
        fields.backup_index,
        fields.backup_time.as_millis(),
        fields.signed_at.as_millis(),
    ];

    let mut bytes =
        [LABEL, ids.as_flattened(), numbers.map(u64::to_be_bytes).as_flattened()].concat();
    for certificate in chain {
        bytes.extend_from_slice(&(certificate.len() as u64).to_be_bytes());
        bytes.extend_from_slice(certificate);
    }
    bytes
}

fn parse(bytes: &[u8]) -> Option<FenceOrder> {
    fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
        rest.split_off(..N)?.try_into().ok()
    }

    fn take_number(rest: &mut &[u8]) -> Option<u64> {
        take(rest).map(u64::from_be_bytes)
    }

    let (bytes, user_signature) = bytes.split_last_chunk::<SIGNATURE_BYTES>()?;
    let (bytes, root_signature) = bytes.split_last_chunk::<SIGNATURE_BYTES>()?;
    let rest = &mut bytes.strip_prefix(LABEL)?;

    let fields = FenceFields {
        id: RequestId::from_bytes(take(rest)?),
        cluster: ClusterId::from_bytes(take(rest)?),
        incarnation: Incarnation::from_bytes(take(rest)?),
        node: NodeId::new(take_number(rest)?),
        generation: take_number(rest)?,
        backup_term: take_number(rest)?,
        backup_index: take_number(rest)?,
        backup_time: Timestamp::from_millis(take_number(rest)?),
        signed_at: Timestamp::from_millis(take_number(rest)?),
    };

    let mut chain = Vec::new();
    while !rest.is_empty() {
        let length = usize::try_from(take_number(rest)?).ok()?;
        chain.push(Bytes::copy_from_slice(rest.split_off(..length)?));
    }

    let root_signature = Bytes::copy_from_slice(root_signature);
    let user_signature = Bytes::copy_from_slice(user_signature);
    Some(FenceOrder { fields, chain, root_signature, user_signature })
}
