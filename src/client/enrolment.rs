//! Certificates of devices: enrolment, renewal, and what administrators do for them.

use std::time::Duration;

use bytes::Bytes;
use holdfast_core::crypto::{DeviceKey, EnrolmentToken, Leaf};
use holdfast_core::domain::{
    Actor, DeviceId, Fingerprint, RequestId, TokenBinding, TokenId, limits,
};
use holdfast_proto::v1;
use holdfast_proto::v1::certificate_service_client::CertificateServiceClient;
use holdfast_proto::v1::enrolment_service_client::EnrolmentServiceClient;
use sha2::{Digest as _, Sha256};

use super::error::ClientError;
use super::pages::{self, PAGE};
use super::{Client, new_request_id};

/// Longest life of a certificate that is taken: four times what clusters give now, in case that later ones give more.
const MOST_LIFE_MS: u64 = 4 * limits::AGENT_CERTIFICATE_DAYS as u64 * 24 * 3600 * 1000;

/// The servers' reason to give no certificate for an id that several machines go by.
pub const DEVICE_ID_SHARED: &str = "DEVICE_ID_SHARED";

/// A certificate that the cluster gave to a device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewCertificate {
    /// The certificate and its issuer, DER.
    pub chain: Vec<Bytes>,
    /// Until when it is valid, in milliseconds since the Unix epoch.
    pub not_after_ms: u64,
    /// Whether the device had enrolled before.
    pub again: bool,
}

/// An enrolment token to be issued.
#[derive(Debug)]
pub struct NewToken {
    /// The token.
    pub token: EnrolmentToken,
    /// Whom it is for.
    pub binding: TokenBinding,
    /// How long it is valid.
    pub ttl: Duration,
}

impl Client {
    /// Enrols a device at the enrolment port. The same token and key give the same certificate, however often it is asked for.
    /// `shared_id` is the id that this machine was refused with [`DEVICE_ID_SHARED`], if any.
    ///
    /// # Errors
    /// If the token does not let the device in, the answer is no certificate of this key, or no server answers.
    pub async fn enrol(
        &self,
        token: &EnrolmentToken,
        device: DeviceId,
        shared_id: Option<DeviceId>,
        key: &DeviceKey,
    ) -> Result<NewCertificate, ClientError> {
        let message = v1::EnrolRequest {
            shared_device_id: shared_id.map(|id| id.to_string()).unwrap_or_default(),
            request_id: derived_id(&token.digest(), key),
            device_id: device.to_string(),
            token: token.expose_text().to_string(),
            csr: key.csr(None)?.into(),
        };
        let answer = self
            .call(&message, |channel, request| async move {
                EnrolmentServiceClient::new(channel).enrol(request).await
            })
            .await?;
        let v1::EnrolResponse { chain, not_after_ms: _, again, position: _ } = answer;
        let not_after_ms = check(&chain, device, key)?;
        Ok(NewCertificate { chain, not_after_ms, again })
    }

    /// Renews the certificate that the client calls with, which is that of `device` and has this fingerprint.
    ///
    /// # Errors
    /// If it is too early, other machines go by the device's id as well ([`DEVICE_ID_SHARED`]), the answer is no certificate of this key, or
    /// no server answers.
    pub async fn renew_certificate(
        &self,
        device: DeviceId,
        old: Fingerprint,
        key: &DeviceKey,
    ) -> Result<NewCertificate, ClientError> {
        self.next_certificate(device, String::new(), old, key).await
    }

    /// Gets a certificate for an id of this machine's own, by that of an id which others have as well.
    ///
    /// # Errors
    /// If the old id is this machine's alone, another machine has the new one, the answer is no certificate of this key, or no server
    /// answers.
    pub async fn leave_shared_id(
        &self,
        own: DeviceId,
        old: Fingerprint,
        key: &DeviceKey,
    ) -> Result<NewCertificate, ClientError> {
        self.next_certificate(own, own.to_string(), old, key).await
    }

    async fn next_certificate(
        &self,
        device: DeviceId,
        device_id: String,
        old: Fingerprint,
        key: &DeviceKey,
    ) -> Result<NewCertificate, ClientError> {
        let request_id = derived_id(old.as_bytes(), key);
        let csr = key.csr(None)?.into();
        let message = v1::RenewCertificateRequest { request_id, csr, device_id };
        let answer = self
            .call(&message, |channel, request| async move {
                CertificateServiceClient::new(channel).renew_certificate(request).await
            })
            .await?;
        let v1::RenewCertificateResponse { chain, not_after_ms: _, position: _ } = answer;
        let not_after_ms = check(&chain, device, key)?;
        Ok(NewCertificate { chain, not_after_ms, again: false })
    }

    /// Makes the CA of devices with this number.
    ///
    /// # Errors
    /// If the caller is no administrator, the number is not the next one, the server is sealed, or no server answers.
    pub async fn create_agent_ca(&self, number: u32) -> Result<v1::AgentCa, ClientError> {
        let message = v1::CreateAgentCaRequest { request_id: new_request_id(), number };
        let answer = self
            .call(&message, |channel, request| async move {
                CertificateServiceClient::new(channel).create_agent_ca(request).await
            })
            .await?;
        answer.ca.ok_or_else(|| ClientError::Answer("ca is missing".to_owned()))
    }

    /// The CAs of devices, the first one first.
    ///
    /// # Errors
    /// If the caller may not see them, or no server answers.
    pub async fn agent_cas(&self) -> Result<Vec<v1::AgentCa>, ClientError> {
        let message = v1::ListAgentCasRequest {};
        let answer = self
            .read(&message, |channel, request| async move {
                CertificateServiceClient::new(channel).list_agent_cas(request).await
            })
            .await?;
        Ok(answer.cas)
    }

    /// Issues an enrolment token. Its secret is not sent. Answers until when it is valid, in milliseconds since the Unix
    /// epoch.
    ///
    /// # Errors
    /// If the caller is no administrator, a value is out of its limits, or no server answers.
    pub async fn issue_token(&self, new: &NewToken) -> Result<u64, ClientError> {
        use v1::issue_token_request::Binding;
        let binding = match &new.binding {
            TokenBinding::Device(device) => Binding::DeviceId(device.to_string()),
            TokenBinding::Group { name, count } => {
                Binding::Group(v1::TokenGroup { name: name.to_string(), count: *count })
            }
        };
        let message = v1::IssueTokenRequest {
            request_id: new_request_id(),
            token_id: new.token.id().to_string(),
            digest: Bytes::copy_from_slice(&new.token.digest()),
            ttl_ms: u64::try_from(new.ttl.as_millis()).unwrap_or(u64::MAX),
            binding: Some(binding),
        };
        let answer = self
            .call(&message, |channel, request| async move {
                CertificateServiceClient::new(channel).issue_token(request).await
            })
            .await?;
        Ok(answer.expires_at_ms)
    }

    /// Revokes an enrolment token. Answers whether it was not revoked before.
    ///
    /// # Errors
    /// If the caller is no administrator, there is no such token, or no server answers.
    pub async fn revoke_token(&self, token: TokenId) -> Result<bool, ClientError> {
        let message =
            v1::RevokeTokenRequest { request_id: new_request_id(), token_id: token.to_string() };
        let answer = self
            .call(&message, |channel, request| async move {
                CertificateServiceClient::new(channel).revoke_token(request).await
            })
            .await?;
        Ok(answer.changed)
    }

    /// All enrolment tokens, page by page.
    ///
    /// # Errors
    /// If the caller may not see them, or no server answers.
    pub async fn tokens(&self) -> Result<Vec<v1::EnrolmentToken>, ClientError> {
        pages::all(|page_token| async move {
            let message = v1::ListTokensRequest { page_size: PAGE, page_token };
            let page = self.read(&message, |channel, request| async move {
                CertificateServiceClient::new(channel).list_tokens(request).await
            });
            let page = page.await?;
            Ok((page.tokens, page.next_page_token))
        })
        .await
    }
}

/// A request id that follows from what is asked: also a process that begins anew after a crash asks for the same.
fn derived_id(with: &[u8; 32], key: &DeviceKey) -> String {
    let hash = Sha256::new()
        .chain_update(b"holdfast certificate request v1\0")
        .chain_update(with)
        .chain_update(key.public_key())
        .finalize();
    let mut id = [0; 16];
    for (to, from) in id.iter_mut().zip(hash.iter()) {
        *to = *from;
    }
    RequestId::new(uuid::Builder::from_custom_bytes(id).into_uuid()).to_string()
}

/// Checks that the cluster gave the device's own certificate, as far as that can be seen without the CA. Answers until when it is valid, in
/// milliseconds since the Unix epoch.
fn check(chain: &[Bytes], device: DeviceId, key: &DeviceKey) -> Result<u64, ClientError> {
    let fault = |what: &str| Err(ClientError::Answer(what.to_owned()));
    let Some(first) = chain.first() else { return fault("there is no certificate in it") };
    let Ok(leaf) = Leaf::read(first) else { return fault("what it holds is no certificate") };
    if leaf.public_key != *key.public_key() {
        return fault("the certificate is of another key");
    }
    let path = format!("/{}", Actor::Agent(device));
    if !leaf.uri.starts_with("spiffe://") || !leaf.uri.ends_with(&path) {
        return fault("the certificate is of another device");
    }
    let (begin, end) = (leaf.not_before.as_millis(), leaf.not_after.as_millis());
    match end.checked_sub(begin) {
        Some(1..=MOST_LIFE_MS) => Ok(end),
        _ => fault("the certificate is valid for a time that no cluster gives"),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test that can't go on has failed")]
mod tests {
    use super::*;
    use holdfast_core::crypto::testing::{DEVICE, Order, TestCa};
    use holdfast_core::domain::Timestamp;

    #[test]
    fn a_certificate_that_would_never_have_to_be_renewed_is_refused() {
        let check = |order: Order| {
            let made = TestCa::new("agent").make(&order);
            check(&made.chain(), DEVICE, &DeviceKey::from_pem(made.pem().as_bytes()).unwrap())
        };
        let order = || Order::actor(&Actor::Agent(DEVICE));
        assert!(check(order()).is_ok());
        let refused = check(order().valid_from(Timestamp::from_millis(0))).unwrap_err();
        assert!(refused.to_string().contains("no cluster gives"), "{refused}");
    }
}
