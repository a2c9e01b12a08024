//! Escrowing a recovery key: encrypt it, send it, and verify the receipt.
//!
//! Encryption is separate from sending, so that an agent can write the encrypted request to disk
//! before sending it, and resend it byte for byte. The plaintext is read only here and in `crypto`.

pub(crate) mod import;
pub(crate) mod receipt;

use std::sync::Arc;

use holdfast_core::crypto::{
    Binding, CryptoError, EscrowPublicKey, Part, StatementVerifier, seal, system_rng,
};
use holdfast_core::domain::{
    CipherSuite, ClusterId, DeviceId, Epoch, FieldError, KemPublicKey, KeyVersion, ProtectorId,
    ProtectorKind, RecoveryKey, RequestId, Sealed, Text, User, VolumeId, VolumeKind, sealed_digest,
};
use holdfast_proto::v1;

use super::error::ClientError;
use super::wire;
use super::{Client, new_request_id, with_causes};
use crate::reason::ErrorReason;
use receipt::{ExpectedReceipt, Receipt};

/// The cluster's public escrow key, to which recovery keys are encrypted. Its signature and chain
/// were verified against the pinned CA.
#[derive(Clone)]
pub struct EscrowKey {
    pub(super) public: EscrowPublicKey,
    pub(super) verifier: Arc<StatementVerifier>,
}

impl std::fmt::Debug for EscrowKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "EscrowKey(cluster {}, epoch {})", self.public.cluster, self.public.epoch)
    }
}

/// The cluster id and epoch that identify an escrow key, without the key itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EscrowEpoch {
    pub cluster: ClusterId,
    pub epoch: Epoch,
}

impl EscrowKey {
    /// Returns the cluster and epoch that identify this escrow key.
    pub const fn identity(&self) -> EscrowEpoch {
        EscrowEpoch { cluster: self.public.cluster, epoch: self.public.epoch }
    }

    pub const fn cluster(&self) -> ClusterId {
        self.public.cluster
    }

    pub const fn epoch(&self) -> Epoch {
        self.public.epoch
    }

    /// Returns the escrow key's cipher suite.
    pub const fn suite(&self) -> CipherSuite {
        self.public.key.suite()
    }
}

/// The metadata of a key to be escrowed, without the key itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewEscrow {
    /// The device whose key is escrowed: the caller itself, or one that the caller imports for.
    pub device: DeviceId,
    /// The volume that the key unlocks.
    pub volume: VolumeId,
    pub volume_kind: VolumeKind,
    pub protector: ProtectorId,
    /// The volume's current key version, which the new key succeeds; [`KeyVersion::NONE`] for the
    /// first key.
    pub expected_version: KeyVersion,
    /// Host name of the device whose key is escrowed; may be empty.
    pub host_name: Text,
    /// Users of the device, at most [`holdfast_core::domain::limits::MAX_DEVICE_USERS`].
    pub users: Vec<User>,
}

/// An encrypted escrow request that can be sent repeatedly with identical bytes.
#[derive(Debug, Clone, PartialEq)]
pub struct SealedEscrow {
    message: v1::EscrowRecoveryKeyRequest,
    expected: ExpectedReceipt,
}

impl SealedEscrow {
    /// Encrypts a recovery key, and its key package if there is one, to the escrow key. Nothing is
    /// sent.
    pub fn seal(
        escrow_key: &EscrowKey,
        escrow: &NewEscrow,
        key: &RecoveryKey,
        package: Option<&[u8]>,
    ) -> Result<Self, ClientError> {
        let version = escrow
            .expected_version
            .next()
            .ok_or_else(|| FieldError::new("expected_version", "is the last"))?;
        let binding = Binding {
            cluster: escrow_key.public.cluster,
            device: escrow.device,
            volume: escrow.volume,
            protector: escrow.protector,
            protector_kind: key.kind(),
            version,
        };

        let mut rng = system_rng();
        let secret = key.expose_secret().as_bytes();
        let sealed = seal(&escrow_key.public, &binding, Part::Key, secret, &mut rng)
            .map_err(encryption_error)?;
        let package = package
            .map(|package| seal(&escrow_key.public, &binding, Part::Package, package, &mut rng))
            .transpose()
            .map_err(encryption_error)?;

        let expected = ExpectedReceipt {
            cluster: escrow_key.public.cluster,
            device: escrow.device,
            volume: escrow.volume,
            protector: escrow.protector,
            version,
            sealed_digest: sealed_digest(&sealed, package.as_ref()),
        };
        let message = escrow_request(escrow, key.kind(), &sealed, package.as_ref());
        Ok(Self { message, expected })
    }

    /// Rebuilds an escrow from a stored request and the cluster that it was encrypted for.
    ///
    /// # Errors
    /// Fails, naming the field, if [`SealedEscrow::seal`] cannot have produced the request.
    pub fn from_message(
        cluster: ClusterId,
        message: v1::EscrowRecoveryKeyRequest,
    ) -> Result<Self, FieldError> {
        message.request_id.parse::<RequestId>()?;
        let expected = ExpectedReceipt::of_request(cluster, &message)?;
        Ok(Self { message, expected })
    }

    /// Returns the id of the cluster that the recovery key is encrypted for.
    pub const fn cluster(&self) -> ClusterId {
        self.expected.cluster
    }

    pub const fn device(&self) -> DeviceId {
        self.expected.device
    }

    pub const fn volume(&self) -> VolumeId {
        self.expected.volume
    }

    pub const fn protector(&self) -> ProtectorId {
        self.expected.protector
    }

    /// Returns whether a verified receipt is for exactly this escrow.
    pub fn matches_receipt(&self, receipt: &Receipt) -> bool {
        ExpectedReceipt::of_receipt(receipt) == self.expected
    }

    /// Returns the escrow request's protobuf message, exactly as it is sent.
    pub const fn message(&self) -> &v1::EscrowRecoveryKeyRequest {
        &self.message
    }

    /// Returns the version that the escrowed key will have once the cluster has stored it.
    pub const fn version(&self) -> KeyVersion {
        self.expected.version
    }

    pub(super) const fn expected(&self) -> &ExpectedReceipt {
        &self.expected
    }
}

/// Wraps an encryption error. Encryption can fail only because of the caller's input.
pub(super) fn encryption_error(error: CryptoError) -> ClientError {
    ClientError::Encryption(error)
}

fn escrow_request(
    escrow: &NewEscrow,
    kind: ProtectorKind,
    key: &Sealed,
    package: Option<&Sealed>,
) -> v1::EscrowRecoveryKeyRequest {
    v1::EscrowRecoveryKeyRequest {
        request_id: new_request_id(),
        device_id: escrow.device.to_string(),
        volume_id: escrow.volume.to_string(),
        protector_id: escrow.protector.to_string(),
        protector_kind: wire::protector_kind(kind).into(),
        volume_kind: wire::volume_kind(escrow.volume_kind).into(),
        expected_version: escrow.expected_version.get(),
        sealed_key: Some(sealed_message(key)),
        sealed_key_package: package.map(sealed_message),
        host_name: escrow.host_name.as_str().to_owned(),
        users: escrow.users.iter().map(wire::user).collect(),
    }
}

pub(super) fn sealed_message(sealed: &Sealed) -> v1::SealedKey {
    v1::SealedKey {
        epoch: sealed.epoch.get(),
        encapsulated_key: sealed.encapsulated_key.clone(),
        ciphertext: sealed.ciphertext.clone(),
    }
}

/// Parses the escrow key in a server's response. The key is untrusted until its signature is
/// verified.
pub(super) fn parse_escrow_key(
    response: &v1::GetEscrowKeyResponse,
) -> Result<EscrowPublicKey, ClientError> {
    let suite = wire::known_cipher_suite(response.suite).ok_or_else(|| {
        let suite = response.suite;
        ClientError::EscrowKey(format!("its cipher suite {suite} is unknown: upgrade this program"))
    })?;

    Ok(EscrowPublicKey {
        cluster: wire::well_formed(response.cluster_id.parse())?,
        epoch: Epoch::new(response.epoch),
        key: wire::well_formed(KemPublicKey::new("public_key", suite, &response.public_key))?,
    })
}

impl Client {
    /// Returns the cached escrow key, or fetches and verifies it.
    ///
    /// # Errors
    /// Fails if the key is not signed by the cluster's signer under the pinned CA.
    pub async fn escrow_key(&self) -> Result<EscrowKey, ClientError> {
        let cached = self.inner.escrow_key.lock().clone();
        match cached {
            Some(key) => Ok(key),
            None => self.refresh_escrow_key().await,
        }
    }

    /// Fetches and verifies the current escrow key, replacing the cached one.
    pub async fn refresh_escrow_key(&self) -> Result<EscrowKey, ClientError> {
        let response = self.read(v1::GetEscrowKeyRequest {}).await?;
        let key = self.verify_escrow_key(&response)?;
        *self.inner.escrow_key.lock() = Some(key.clone());
        Ok(key)
    }

    /// Returns a verifier for statements that the signers of `cluster` have signed under the pinned
    /// CA. Reuses the cached verifier if there is one, because it has already checked the signers'
    /// certificates.
    fn verifier(&self, cluster: ClusterId) -> Arc<StatementVerifier> {
        let cached = self.inner.escrow_key.lock();
        match cached.as_ref().filter(|cached| cached.cluster() == cluster) {
            Some(cached) => Arc::clone(&cached.verifier),
            None => Arc::new(StatementVerifier::new(cluster, self.inner.anchors.clone())),
        }
    }

    fn verify_escrow_key(
        &self,
        response: &v1::GetEscrowKeyResponse,
    ) -> Result<EscrowKey, ClientError> {
        let public = parse_escrow_key(response)?;
        let refuse = |problem: String| Err(ClientError::EscrowKey(problem));
        let cached_epoch = self.inner.escrow_key.lock().as_ref().map(EscrowKey::identity);
        match cached_epoch.or(self.inner.previously_seen_epoch) {
            Some(seen) if seen.cluster != public.cluster => {
                return refuse("it belongs to another cluster".to_owned());
            }
            Some(seen) if seen.epoch > public.epoch => {
                let seen = seen.epoch;
                let stated_epoch = public.epoch;
                return refuse(format!(
                    "its epoch {stated_epoch} is older than {seen}, which was seen before"
                ));
            }
            Some(_) | None => {}
        }

        let verifier = self.verifier(public.cluster);
        verifier
            .verify_escrow_key(
                &public,
                &response.signer_chain,
                &response.signature,
                self.inner.clock.now(),
            )
            .map_err(|error| ClientError::EscrowKey(with_causes(&error)))?;
        Ok(EscrowKey { public, verifier })
    }

    /// Encrypts a recovery key to the cluster's escrow key. The only request sent is for the escrow
    /// key.
    pub async fn seal(
        &self,
        escrow: &NewEscrow,
        key: &RecoveryKey,
        package: Option<&[u8]>,
    ) -> Result<SealedEscrow, ClientError> {
        let escrow_key = self.escrow_key().await?;
        SealedEscrow::seal(&escrow_key, escrow, key, package)
    }

    /// Sends an encrypted escrow and verifies the receipt. The call is idempotent: resending
    /// returns the same receipt.
    ///
    /// # Errors
    /// Fails if the receipt does not verify.
    pub async fn send(&self, sealed: &SealedEscrow) -> Result<Receipt, ClientError> {
        let response = self.call(sealed.message().clone()).await?;
        let receipt = wire::present(response.receipt, "receipt")?;

        let verifier = self.verifier(sealed.cluster());
        Receipt::check(receipt, sealed.expected(), &verifier, self.inner.clock.now())
    }

    /// Encrypts and sends a key, and verifies the receipt. If the servers do not know the epoch,
    /// fetches the escrow key again and re-encrypts the recovery key as a new request.
    ///
    /// # Errors
    /// Fails if the receipt does not verify.
    pub async fn escrow(
        &self,
        escrow: &NewEscrow,
        key: &RecoveryKey,
        package: Option<&[u8]>,
    ) -> Result<Receipt, ClientError> {
        let sealed = self.seal(escrow, key, package).await?;
        match self.send(&sealed).await {
            Err(error) if error.has_reason(ErrorReason::UnknownEpoch) => {
                let escrow_key = self.refresh_escrow_key().await?;
                let sealed = SealedEscrow::seal(&escrow_key, escrow, key, package)?;
                self.send(&sealed).await
            }
            result => result,
        }
    }
}
