//! Device certificates: enrolment, renewal, and the administration of device CAs and tokens.

pub mod setup_file;

use std::time::Duration;

use bytes::Bytes;
use holdfast_core::crypto::{DeviceKey, EnrolmentToken, Leaf, RenewalKey};
use holdfast_core::domain::{
    Actor, DeviceId, Fingerprint, FirmwareUuid, RequestId, TokenBinding, TokenId, limits,
};
use holdfast_proto::v1;
use sha2::{Digest as _, Sha256};

use super::error::ClientError;
use super::pages::{self, PAGE_SIZE};
use super::reason::ErrorReason;
use super::{Client, new_request_id};
use setup_file::SetupFile;

/// Maximum lifetime of a device certificate that the client accepts, in milliseconds: four times
/// what clusters issue now, in case later versions issue longer ones.
const MAX_LIFETIME_MS: u64 = 4 * limits::AGENT_CERTIFICATE_DAYS as u64 * 24 * 3600 * 1000;

/// The result of a device's enrolment or certificate renewal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewCertificate {
    /// The new device certificate followed by its issuer, in DER.
    pub chain: Vec<Bytes>,
    /// Expiry time of the device certificate, in milliseconds since the Unix epoch.
    pub not_after_ms: u64,
    /// The device that the certificate identifies.
    pub device: DeviceId,
}

/// The parameters for issuing an enrolment token: the token, who may use it, and its lifetime.
#[derive(Debug)]
pub struct NewToken {
    pub token: EnrolmentToken,
    /// The group and the number of the devices that may use the enrolment token.
    pub binding: TokenBinding,
    pub ttl: Duration,
}

/// An enrolment token that the cluster has issued, or has stored as a pending change.
#[derive(Debug)]
pub struct IssuedToken {
    /// The set-up file that carries the token.
    pub setup: SetupFile,
    /// Expiry time of the token, in milliseconds since the Unix epoch. If the token still awaits
    /// approval, this is instead an error for which [`ClientError::is_pending`] is true.
    pub expires_at_ms: Result<u64, ClientError>,
}

impl Client {
    /// Obtains the key that decrypts the calling user's certificate for the current period.
    pub async fn renewal_key(&self) -> Result<RenewalKey, ClientError> {
        let message = v1::GetRenewalKeyRequest { request_id: new_request_id() };
        let response = self.call(message).await?;
        RenewalKey::from_parts(response.period, &response.key)
            .ok_or_else(|| ClientError::BadResponse("key must have 32 bytes".to_owned()))
    }

    /// Enrols a machine as a new device. The call is idempotent: the same token and key yield
    /// the same certificate.
    ///
    /// # Errors
    /// Fails if the token does not admit the device, or the response is not a certificate for this
    /// key.
    pub async fn enrol(
        &self,
        token: &EnrolmentToken,
        firmware_uuid: Option<FirmwareUuid>,
        key: &DeviceKey,
    ) -> Result<NewCertificate, ClientError> {
        let message = v1::EnrolRequest {
            request_id: derive_request_id(&token.digest(), key),
            firmware_uuid: firmware_uuid.map(|uuid| uuid.to_string()).unwrap_or_default(),
            token: token.expose_text().to_string(),
            csr: key.csr(None)?.into(),
        };

        let response = self.call(message).await?;
        let chain = response.chain;
        let device = DeviceId::assigned(token.id(), key.public_key());
        let not_after_ms = check_new_certificate(&chain, device, key)?;
        Ok(NewCertificate { chain, not_after_ms, device })
    }

    /// Renews the client's current certificate, which belongs to `device` and has the fingerprint
    /// `old`.
    ///
    /// # Errors
    /// Fails if it is too early to renew, or the response is not a certificate for this key.
    pub async fn renew_certificate(
        &self,
        device: DeviceId,
        old: Fingerprint,
        key: &DeviceKey,
    ) -> Result<NewCertificate, ClientError> {
        let request_id = derive_request_id(old.as_bytes(), key);
        let csr = key.csr(None)?.into();
        let message = v1::RenewCertificateRequest { request_id, csr, ..Default::default() };

        let chain = self.call(message).await?.chain;
        let not_after_ms = check_new_certificate(&chain, device, key)?;
        Ok(NewCertificate { chain, not_after_ms, device })
    }

    /// Renews an expired certificate of `device`, without presenting it in TLS. `expired` is that
    /// certificate in DER, and `expired_key` is its private key. The request id is the same as for
    /// an ordinary renewal with the same `key`. If the response to an ordinary renewal was lost,
    /// this call therefore recovers it.
    ///
    /// # Errors
    /// Fails if the response is not a certificate for this key.
    pub async fn renew_expired_certificate(
        &self,
        device: DeviceId,
        expired: &[u8],
        expired_key: &DeviceKey,
        key: &DeviceKey,
    ) -> Result<NewCertificate, ClientError> {
        let old = Fingerprint::of(expired);
        let csr = key.csr(None)?;
        let message = v1::RenewExpiredCertificateRequest {
            request_id: derive_request_id(old.as_bytes(), key),
            device_id: device.to_string(),
            certificate: Bytes::copy_from_slice(expired),
            signature: expired_key.sign_renewal(old, &csr)?.into(),
            csr: csr.into(),
        };

        let response = self.call(message).await?;
        let not_after_ms = check_new_certificate(&response.chain, device, key)?;
        Ok(NewCertificate { chain: response.chain, not_after_ms, device })
    }

    /// Creates the device CA with this number.
    ///
    /// # Errors
    /// Fails if the number is not the next in sequence.
    pub async fn create_agent_ca(&self, number: u32) -> Result<v1::AgentCa, ClientError> {
        let message = v1::CreateAgentCaRequest { request_id: new_request_id(), number };
        let response = self.call(message).await?;
        response.ca.ok_or_else(|| ClientError::BadResponse("ca is missing".to_owned()))
    }

    /// Returns the device CAs, oldest first.
    pub async fn agent_cas(&self) -> Result<Vec<v1::AgentCa>, ClientError> {
        let message = v1::ListAgentCasRequest {};
        Ok(self.read(message).await?.cas)
    }

    /// Issues an enrolment token without sending its secret. The set-up file gets this client's
    /// pinned node CA.
    pub async fn issue_token(&self, request: NewToken) -> Result<IssuedToken, ClientError> {
        let group = v1::TokenGroup {
            name: request.binding.group.to_string(),
            count: request.binding.count,
        };
        let message = v1::IssueTokenRequest {
            request_id: new_request_id(),
            token_id: request.token.id().to_string(),
            digest: Bytes::copy_from_slice(&request.token.digest()),
            ttl_ms: u64::try_from(request.ttl.as_millis()).unwrap_or(u64::MAX),
            group: Some(group),
        };

        let (servers, expires_at_ms) = match self.call(message).await {
            Ok(response) => (response.servers, Ok(response.expires_at_ms)),
            Err(ClientError::Refused(refusal))
                if refusal.has_reason(ErrorReason::ChangePending) =>
            {
                (refusal.servers.to_vec(), Err(ClientError::Refused(refusal)))
            }
            Err(error) => return Err(error),
        };

        let setup = SetupFile::new(request.token, &self.inner.anchors, &servers)
            .map_err(|error| ClientError::BadResponse(error.to_string()))?;
        Ok(IssuedToken { setup, expires_at_ms })
    }

    /// Revokes an enrolment token. Returns false if it was already revoked.
    pub async fn revoke_token(&self, token: TokenId) -> Result<bool, ClientError> {
        let message =
            v1::RevokeTokenRequest { request_id: new_request_id(), token_id: token.to_string() };
        Ok(self.call(message).await?.changed)
    }

    /// Returns all enrolment tokens, following pagination.
    pub async fn tokens(&self) -> Result<Vec<v1::EnrolmentToken>, ClientError> {
        pages::all(|page_token| async move {
            let message = v1::ListTokensRequest { page_size: PAGE_SIZE, page_token };
            let page = self.read(message).await?;
            Ok((page.tokens, page.next_page_token))
        })
        .await
    }
}

/// Derives the id of a certificate request from the device key and `context`, which is the token's
/// digest or the old certificate's fingerprint. The id is deterministic so that a process that
/// restarts after a crash repeats the same request.
fn derive_request_id(context: &[u8; 32], key: &DeviceKey) -> String {
    let hash = Sha256::new()
        .chain_update(b"holdfast certificate request v1\0")
        .chain_update(context)
        .chain_update(key.public_key())
        .finalize();

    let mut id = [0; 16];
    for (to, from) in id.iter_mut().zip(hash.iter()) {
        *to = *from;
    }
    RequestId::new(uuid::Builder::from_custom_bytes(id).into_uuid()).to_string()
}

/// Checks that a newly issued certificate belongs to this device and key and has an acceptable
/// lifetime, as far as that is possible without the CA. Returns the expiry time, in milliseconds
/// since the Unix epoch.
fn check_new_certificate(
    chain: &[Bytes],
    device: DeviceId,
    key: &DeviceKey,
) -> Result<u64, ClientError> {
    let reject = |problem: &str| Err(ClientError::BadResponse(problem.to_owned()));
    let Some(first) = chain.first() else { return reject("there is no certificate in it") };
    let Ok(leaf) = Leaf::read(first) else {
        return reject("it does not contain a valid certificate");
    };

    if leaf.public_key != *key.public_key() {
        return reject("the certificate is for another key");
    }
    let path = format!("/{}", Actor::Agent(device));
    if !leaf.uri.starts_with("spiffe://") || !leaf.uri.ends_with(&path) {
        return reject("the certificate is for another device");
    }

    let begin = leaf.not_before.as_millis();
    let end = leaf.not_after.as_millis();
    match end.checked_sub(begin) {
        Some(1..=MAX_LIFETIME_MS) => Ok(end),
        _ => reject("the certificate's lifetime is out of range"),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a panic fails the test")]
mod tests {
    use super::*;
    use holdfast_core::crypto::testing::{CertificateSpec, DEVICE, TestCa};
    use holdfast_core::domain::Timestamp;

    #[test]
    fn a_certificate_that_would_never_have_to_be_renewed_is_refused() {
        let issue_and_check = |spec: CertificateSpec| {
            let issued = TestCa::new("agent").issue(&spec);
            check_new_certificate(
                &issued.chain(),
                DEVICE,
                &DeviceKey::from_pem(issued.pem().as_bytes()).unwrap(),
            )
        };
        let agent_spec = || CertificateSpec::actor(&Actor::Agent(DEVICE));

        assert!(issue_and_check(agent_spec()).is_ok());
        let error =
            issue_and_check(agent_spec().valid_from(Timestamp::from_millis(0))).unwrap_err();
        assert!(error.to_string().contains("lifetime is out of range"), "{error}");
    }
}
