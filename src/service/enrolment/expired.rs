//! Renewal of an expired device certificate, on a connection without a client certificate.
//!
//! TLS rejects an expired certificate everywhere, so it never yields a caller or a permit. The
//! device signs its request instead. The certificate is compared with the one that the cluster
//! recorded when it issued it, so the CA that signed it may have been replaced or have expired. If
//! a restore has lost that record, an administrator must have adopted the certificate.

use std::net::IpAddr;

use bytes::Bytes;
use holdfast_core::crypto::{Authority, Leaf, Purpose, verify_renewal};
use holdfast_core::domain::{
    Actor, DenialSubject, DeviceId, Fingerprint, PresentedCertificate, RequestId,
};
use holdfast_state::query::ExpiredCertificate;
use holdfast_state::{CommandBody, Rejection, Renew, query};

use super::{EnrolmentService, IssuedCertificate};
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
struct Authenticated {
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
        let renewed = self.try_renew_expired(request, address).await;
        match &renewed {
            Ok((_, true)) => {}
            Ok((_, false)) => {
                self.context.counters().renewed();
                tracing::info!(device = %request.device, "renewed an expired certificate");
            }
            Err(ServiceError::Rejected(_) | ServiceError::Csr(_)) => {
                self.context.counters().enrolment_refused();
            }
            Err(_) => {}
        }

        renewed.map(|(issued, _)| issued)
    }

    async fn try_renew_expired(
        &self,
        request: &ExpiredRenewal,
        address: Option<IpAddr>,
    ) -> Result<(IssuedCertificate, bool), ServiceError> {
        if !self.context.consensus().initialized() {
            return Err(ServiceError::NotInitialised);
        }

        self.context.read(false).await?;
        let device = request.device;
        let known = self.authenticate(request)?.ok_or_else(|| {
            let refusal = Rejection::UnknownCertificate;
            self.context.count_unauthenticated(address, OPERATION, refusal.reason());
            refusal
        })?;

        let count = |reason| {
            self.context.count_denied((&Actor::Agent(device), address), OPERATION, reason);
        };

        // A device that cannot renew asks again in every round, and must not add a record each
        // time.
        if let Some(refusal) = self.predict_refusal(&known)? {
            count(refusal.reason());
            return Err(refusal.into());
        }
        self.refuse_shared(device)?;

        let certificate = self.sign_renewal(device, &request.csr).await.inspect_err(|error| {
            if let ServiceError::Csr(error) = error {
                count(error.reason());
            }
        })?;

        let body = CommandBody::Renew(Renew {
            device,
            certificate,
            old_not_before: known.leaf.not_before,
            old_not_after: known.leaf.not_after,
            expired: true,
        });
        let proposer = Proposer::for_device(device, known.presented, address, OPERATION);
        self.commit_certificate(proposer, request.request_id, body).await
    }

    /// Returns the presented certificate if the device's enrolment lists it or an administrator has
    /// adopted it, and its private key has signed the request. Only such a certificate is parsed,
    /// and all failures look alike to the unauthenticated caller.
    fn authenticate(
        &self,
        request: &ExpiredRenewal,
    ) -> Result<Option<Authenticated>, ServiceError> {
        let store = self.context.consensus().state_store();
        let device = request.device;
        let fingerprint = Fingerprint::of(&request.certificate);
        let verify = || verify_renewal(&request.certificate, &request.csr, &request.signature);
        let presented = |number| PresentedCertificate { fingerprint, agent_ca: Some(number) };

        if query::adopted_certificate(store, device)? == Some(fingerprint) {
            // The administrator has named only a fingerprint, so the subject and the issuer are
            // still unverified.
            let uri = Actor::Agent(device).spiffe_uri(self.context.cluster());
            let Some(leaf) = verify().filter(|leaf| leaf.uri == uri) else { return Ok(None) };

            let issuer = query::agent_cas(store)?.into_iter().find(|ca| {
                Authority::from_der("agent", vec![ca.certificate.to_vec().into()])
                    .and_then(|ca| {
                        ca.verify(&[&request.certificate], Purpose::Client, leaf.not_before)
                    })
                    .is_ok()
            });

            let expired = ExpiredCertificate {
                device,
                is_newest: true,
                not_before: leaf.not_before,
                not_after: leaf.not_after,
            };
            return Ok(issuer.map(|issuer| Authenticated {
                leaf,
                presented: presented(issuer.number),
                expired,
                is_retry: false,
            }));
        }

        let known = query::enrolment(store, device)?.filter(|known| known.lists(&fingerprint));
        Ok(known.and_then(|known| {
            Some(Authenticated {
                leaf: verify()?,
                presented: presented(known.certificate.agent_ca),
                expired: ExpiredCertificate::of(&known, fingerprint),
                is_retry: known.request_id == request.request_id,
            })
        }))
    }

    /// Returns the reason why the state machine will reject the renewal, if the local state shows
    /// one. A retry of the request that obtained the newest certificate is left to the state
    /// machine, which repeats its response.
    fn predict_refusal(&self, known: &Authenticated) -> Result<Option<Rejection>, ServiceError> {
        let store = self.context.consensus().state_store();
        let actor = Actor::Agent(known.expired.device);
        match query::denial_of(store, &actor, Some(known.presented))? {
            Some(DenialSubject::AgentCa(number)) => Ok(Some(Rejection::AgentCaWithdrawn(number))),
            Some(DenialSubject::Identity(_) | DenialSubject::Certificate(_)) => {
                Ok(Some(Rejection::CertificateDenied(actor)))
            }
            None if known.is_retry => Ok(None),
            None => {
                let now = self.context.cluster_time();
                Ok(query::expired_renewal_refusal(store, known.expired, now)?)
            }
        }
    }
}
