//! Renewal of an expired device certificate, on a connection without a client certificate.
//!
//! TLS rejects an expired certificate everywhere, so an expired certificate never yields a caller
//! or a permit. The device signs its request instead. The presented certificate is compared with
//! the certificate that the cluster recorded at its issue. The renewal therefore works even if the
//! issuing CA has been replaced or has expired. If a restore has lost that record, an administrator
//! must adopt the certificate first.

use std::net::IpAddr;

use bytes::Bytes;
use holdfast_core::crypto::{Authority, Leaf, Purpose, verify_renewal};
use holdfast_core::domain::{
    Actor, DenialSubject, DeviceId, Fingerprint, PresentedCertificate, RequestId,
};
use holdfast_state::query::ExpiredCertificate;
use holdfast_state::{CommandBody, Rejection, Renew, query};

use super::{CommittedCertificate, EnrolmentService, IssuedCertificate};
use crate::ServiceError;
use crate::proposing::Proposer;

/// The operation name in audit records of refusals, which have no permit to take the name from.
const OPERATION: &str = "RenewExpiredCertificate";

/// A device's request to renew its expired certificate. Nothing in it is verified yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpiredRenewal {
    pub request_id: RequestId,
    pub device: DeviceId,
    /// The expired certificate, in DER.
    pub certificate: Bytes,
    /// The certificate signing request for the device's next key, in DER.
    pub csr: Bytes,
    /// The signature of the renewal by the expired certificate's private key.
    pub signature: Bytes,
}

/// An expired certificate that the cluster knows, and whose private key has signed the request.
struct AuthenticatedCertificate {
    leaf: Leaf,
    presented: PresentedCertificate,
    expired: ExpiredCertificate,
    /// Whether the request has already obtained the device's newest certificate.
    is_retry: bool,
}

impl EnrolmentService {
    /// Renews a device's expired certificate: verifies the device's signature, commits the new
    /// certificate, and only then returns it.
    ///
    /// # Errors
    /// Fails if the certificate is not the device's newest, is denied, has not expired or expired
    /// too long ago, if the device is lost, or if the signature or the CSR is invalid.
    pub async fn renew_expired(
        &self,
        request: &ExpiredRenewal,
        address: Option<IpAddr>,
    ) -> Result<IssuedCertificate, ServiceError> {
        let result = self.try_renew_expired(request, address).await;
        match &result {
            Ok(CommittedCertificate { is_retry: true, .. }) => {}
            Ok(CommittedCertificate { is_retry: false, .. }) => {
                self.context.counters().count_renewal();
                tracing::info!(device = %request.device, "renewed an expired certificate");
            }
            Err(ServiceError::Rejected(_) | ServiceError::Csr(_)) => {
                self.context.counters().count_refused_enrolment();
            }
            Err(_) => {}
        }

        Ok(result?.certificate)
    }

    async fn try_renew_expired(
        &self,
        request: &ExpiredRenewal,
        address: Option<IpAddr>,
    ) -> Result<CommittedCertificate, ServiceError> {
        if !self.context.consensus().initialized() {
            return Err(ServiceError::NotInitialised);
        }

        self.context.read_barrier().await?;
        let device = request.device;
        let Some(old_certificate) = self.authenticate(request)? else {
            let refusal = Rejection::UnknownCertificate;
            self.context.count_unauthenticated(address, OPERATION, refusal.reason());
            return Err(refusal.into());
        };

        let count_refusal = |reason| {
            self.context.count_denied((&Actor::Agent(device), address), OPERATION, reason);
        };

        // Refuse before proposing. A device that cannot renew asks again in every round, and must
        // not add an audit record each time.
        if let Some(refusal) = self.predict_refusal(&old_certificate)? {
            count_refusal(refusal.reason());
            return Err(refusal.into());
        }
        self.refuse_shared(device)?;

        let certificate = self.sign_renewal(device, &request.csr).await.inspect_err(|error| {
            if let ServiceError::Csr(error) = error {
                count_refusal(error.reason());
            }
        })?;

        let body = CommandBody::Renew(Renew {
            device,
            certificate,
            old_not_before: old_certificate.leaf.not_before,
            old_not_after: old_certificate.leaf.not_after,
            expired: true,
        });
        let proposer = Proposer::for_device(device, old_certificate.presented, address, OPERATION);
        self.commit_certificate(proposer, request.request_id, body).await
    }

    /// Authenticates the presented certificate. It must be listed in the device's enrolment or
    /// adopted by an administrator, and its private key must have signed the request. An unknown
    /// certificate is never parsed. Every failure returns `None`, so that the unauthenticated
    /// caller cannot tell the causes apart.
    fn authenticate(
        &self,
        request: &ExpiredRenewal,
    ) -> Result<Option<AuthenticatedCertificate>, ServiceError> {
        let store = self.context.consensus().state_store();
        let device = request.device;
        let fingerprint = Fingerprint::of(&request.certificate);
        let verify_request =
            || verify_renewal(&request.certificate, &request.csr, &request.signature);
        let presented_with_ca =
            |number| PresentedCertificate { fingerprint, agent_ca: Some(number) };

        if query::adopted_certificate(store, device)? == Some(fingerprint) {
            // The administrator has adopted only a fingerprint, so the subject and the issuer must
            // be verified here.
            let uri = Actor::Agent(device).spiffe_uri(self.context.cluster());
            let Some(leaf) = verify_request().filter(|leaf| leaf.uri == uri) else {
                return Ok(None);
            };

            let issuer = query::agent_cas(store)?.into_iter().find(|ca| {
                Authority::from_der("agent", vec![ca.certificate.to_vec().into()])
                    .and_then(|ca| {
                        ca.verify(&[&request.certificate], Purpose::Client, leaf.not_before)
                    })
                    .is_ok()
            });
            let Some(issuer) = issuer else { return Ok(None) };

            let expired = ExpiredCertificate {
                device,
                is_newest: true,
                not_before: leaf.not_before,
                not_after: leaf.not_after,
            };
            return Ok(Some(AuthenticatedCertificate {
                leaf,
                presented: presented_with_ca(issuer.number),
                expired,
                is_retry: false,
            }));
        }

        let Some(enrolment) = query::enrolment(store, device)? else { return Ok(None) };
        if !enrolment.lists(&fingerprint) {
            return Ok(None);
        }
        let Some(leaf) = verify_request() else { return Ok(None) };

        Ok(Some(AuthenticatedCertificate {
            leaf,
            presented: presented_with_ca(enrolment.certificate.agent_ca),
            expired: ExpiredCertificate::of(&enrolment, fingerprint),
            is_retry: enrolment.request_id == request.request_id,
        }))
    }

    /// Returns the reason why the state machine will reject the renewal, if the local state shows
    /// one. A retry of the request that obtained the newest certificate is left to the state
    /// machine, which repeats its response.
    fn predict_refusal(
        &self,
        certificate: &AuthenticatedCertificate,
    ) -> Result<Option<Rejection>, ServiceError> {
        let store = self.context.consensus().state_store();
        let actor = Actor::Agent(certificate.expired.device);
        match query::denial_of(store, &actor, Some(certificate.presented))? {
            Some(DenialSubject::AgentCa(number)) => Ok(Some(Rejection::AgentCaWithdrawn(number))),
            Some(DenialSubject::Identity(_) | DenialSubject::Certificate(_)) => {
                Ok(Some(Rejection::CertificateDenied(actor)))
            }
            None if certificate.is_retry => Ok(None),
            None => {
                let now = self.context.cluster_time();
                Ok(query::expired_renewal_refusal(store, certificate.expired, now)?)
            }
        }
    }
}
