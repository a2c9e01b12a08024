//! Renewal of an expired device certificate, on a connection without a client certificate.
//!
//! TLS rejects an expired certificate everywhere, so it never yields a caller or a permit. The
//! device signs its request instead. The certificate is compared with the one that the cluster
//! recorded when it issued it, so the CA that signed it may have been replaced or have expired.

use std::net::IpAddr;

use bytes::Bytes;
use holdfast_core::crypto::{Leaf, verify_renewal};
use holdfast_core::domain::{
    Actor, DenialSubject, DeviceId, Fingerprint, PresentedCertificate, RequestId,
};
use holdfast_state::{CommandBody, Enrolment, Rejection, Renew, query};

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
        let (device, fingerprint) = (request.device, Fingerprint::of(&request.certificate));
        let (known, leaf) = self.authenticate(request, fingerprint, address)?;
        let presented =
            PresentedCertificate { fingerprint, agent_ca: Some(known.certificate.agent_ca) };
        let count = |reason| {
            self.context.count_denied((&Actor::Agent(device), address), OPERATION, reason);
        };
        // A device that cannot renew asks again in every round, and must not add a record each time.
        if let Some(refusal) = self.predict_refusal(&known, presented, request.request_id)? {
            count(refusal.reason());
            return Err(refusal.into());
        }
        self.refuse_shared(device)?;
        let certificate = self.sign(device, &request.csr).await.inspect_err(|error| {
            if let ServiceError::Csr(error) = error {
                count(error.reason());
            }
        })?;
        let body = CommandBody::Renew(Renew {
            device,
            certificate,
            old_not_before: leaf.not_before,
            old_not_after: leaf.not_after,
            expired: true,
        });
        let proposer = Proposer::for_device(device, presented, address, OPERATION);
        self.commit_certificate(proposer, request.request_id, body).await
    }

    /// Returns the device's enrolment and the fields of the presented certificate, if the enrolment
    /// lists the certificate and its private key has signed the request. A certificate is parsed
    /// only if it is listed, and all failures look alike to the unauthenticated caller.
    fn authenticate(
        &self,
        request: &ExpiredRenewal,
        fingerprint: Fingerprint,
        address: Option<IpAddr>,
    ) -> Result<(Enrolment, Leaf), ServiceError> {
        let known = query::enrolment(self.context.consensus().state_store(), request.device)?;
        let verified = known.filter(|known| known.lists(&fingerprint)).and_then(|known| {
            let leaf = verify_renewal(&request.certificate, &request.csr, &request.signature)?;
            Some((known, leaf))
        });
        verified.ok_or_else(|| {
            let refusal = Rejection::UnknownCertificate;
            self.context.count_unauthenticated(address, OPERATION, refusal.reason());
            refusal.into()
        })
    }

    /// Returns the reason why the state machine will reject the renewal, if the local state shows
    /// one. A retry of the request that obtained the newest certificate is left to the state
    /// machine, which repeats its response.
    fn predict_refusal(
        &self,
        known: &Enrolment,
        presented: PresentedCertificate,
        request_id: RequestId,
    ) -> Result<Option<Rejection>, ServiceError> {
        let (store, actor) = (self.context.consensus().state_store(), Actor::Agent(known.device));
        match query::denial_of(store, &actor, Some(presented))? {
            Some(DenialSubject::AgentCa(number)) => Ok(Some(Rejection::AgentCaWithdrawn(number))),
            Some(DenialSubject::Identity(_) | DenialSubject::Certificate(_)) => {
                Ok(Some(Rejection::CertificateDenied(actor)))
            }
            None if known.request_id == request_id => Ok(None),
            None => {
                let now = self.context.now().max(self.context.state_meta()?.time);
                Ok(query::expired_renewal_refusal(store, known, presented.fingerprint, now)?)
            }
        }
    }
}
