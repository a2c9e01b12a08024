//! Enrolment: the agent CA, one-time tokens and device certificates.

mod expired;

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_auth::{Caller, Permit};
use holdfast_core::crypto::{
    AgentCaParts, AgentCaSigner, CryptoError, EnrolmentToken, SignedDeviceCertificate, read_csr,
    system_rng,
};
use holdfast_core::domain::{
    Actor, CertificateKey, DeviceId, FirmwareUuid, RequestId, Timestamp, TokenId,
};
use holdfast_replication::raft::RaftError;
use holdfast_state::{
    Accepted, AgentCa, CommandBody, DeviceCertificate, Enrol, Enrolled, IssueToken, NewAgentCa,
    Position, Rejection, Renew, Token, Wrapped, query,
};

use super::keyring::sealing::refresh_sealing;
use super::proposing::Proposer;
use super::proposing::rate_limit::{RateLimitKey, Reservation, TOO_MANY_RECORDS};
use super::{Context, KeyDecryptor, Sealing, ServiceError};

pub use expired::ExpiredRenewal;

/// The operation name in audit records of a refused enrolment, which has no permit to take the name
/// from.
const ENROL_OPERATION: &str = "Enrol";

/// The result of issuing a certificate to a device: its chain, expiry and log position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IssuedCertificate {
    /// The device certificate and its CA's certificate, in DER.
    pub chain: [Bytes; 2],
    pub not_after: Timestamp,
    /// Position of the log entry that recorded the certificate.
    pub position: Position,
}

/// The certificate that an enrolment or a renewal has committed.
struct CommittedCertificate {
    certificate: IssuedCertificate,
    /// Whether the request was a retry, which gets the certificate of the earlier attempt.
    is_retry: bool,
}

/// An agent CA without its private key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentCaView {
    pub number: u32,
    /// The agent CA's certificate in DER.
    pub certificate: Bytes,
}

/// The result of issuing an enrolment token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IssuedToken {
    pub expires_at: Timestamp,
    /// Position of the Raft log entry that issued the enrolment token.
    pub position: Position,
}

/// The service that enrols devices, renews their certificates, and creates agent CAs and enrolment
/// tokens.
pub struct EnrolmentService {
    context: Arc<Context>,
    sealing: Arc<Sealing>,
}

impl EnrolmentService {
    pub fn new(context: Arc<Context>, sealing: Arc<Sealing>) -> Self {
        Self { context, sealing }
    }

    /// Enrols a new device: derives its id, signs its certificate, commits it, and only then
    /// returns it.
    pub async fn enrol(
        &self,
        request_id: RequestId,
        token: &EnrolmentToken,
        firmware_uuid: Option<FirmwareUuid>,
        address: Option<IpAddr>,
        csr: &[u8],
    ) -> Result<IssuedCertificate, ServiceError> {
        let result = self.try_enrol(request_id, token, firmware_uuid, address, csr).await;
        match &result {
            Ok(CommittedCertificate { is_retry: false, .. }) => {
                self.context.counters().count_enrolment()
            }
            Err(ServiceError::Rejected(rejection)) => {
                self.context.counters().count_refused_enrolment();
                let reason = rejection.reason();
                let token = token.id();
                tracing::info!(%token, reason, "refused an enrolment");
            }
            Err(ServiceError::Csr(error)) => {
                self.context.counters().count_refused_enrolment();
                self.context.count_unauthenticated(address, ENROL_OPERATION, error.reason());
            }
            Ok(CommittedCertificate { is_retry: true, .. }) | Err(_) => {}
        }

        Ok(result?.certificate)
    }

    async fn try_enrol(
        &self,
        request_id: RequestId,
        token: &EnrolmentToken,
        firmware_uuid: Option<FirmwareUuid>,
        address: Option<IpAddr>,
        csr: &[u8],
    ) -> Result<CommittedCertificate, ServiceError> {
        if !self.context.consensus().initialized() {
            return Err(ServiceError::NotInitialised);
        }

        // A caller without a known token is stopped here, before any of its input is parsed, signed
        // or written to the Raft log.
        let stored_token = self.find_token(token, address).await?;

        // The device has no id yet, so its CSR must not request a URI.
        let public_key = read_csr(csr, "")?;
        let device = DeviceId::assigned(stored_token.id, &public_key);
        let certificate = self.sign(device, public_key).await?;

        let rejection = self.predict_rejection(&stored_token, device, &certificate)?;
        let reservation = self.reserve_record(stored_token.id, device, address, rejection)?;

        let body = CommandBody::Enrol(Enrol {
            token: token.id(),
            token_digest: token.digest(),
            device,
            firmware_uuid,
            certificate,
        });
        let result = self
            .commit_certificate(self.context.node_proposer_for(address), request_id, body)
            .await;

        let needs_no_rate_limit = match &result {
            // New enrolments are already limited by the number of devices that the token admits.
            Ok(committed) => !committed.is_retry,
            // The proposal has stored nothing, unless its outcome is unknown.
            Err(ServiceError::Raft(error)) => *error != RaftError::OutcomeUnknown,
            Err(_) => false,
        };
        if needs_no_rate_limit {
            reservation.refund();
        }
        result
    }

    /// Predicts from the local state why the state machine will reject an enrolment, if it will. A
    /// device that retries after a lost response gets the same response again, whatever has
    /// happened to the token since.
    fn predict_rejection(
        &self,
        token: &Token,
        device: DeviceId,
        certificate: &DeviceCertificate,
    ) -> Result<Option<Rejection>, ServiceError> {
        let enrolment = query::enrolment(self.context.consensus().state_store(), device)?;
        if enrolment.is_some_and(|enrolment| enrolment.was_enrolled_with(token.id, certificate)) {
            return Ok(None);
        }
        Ok(token.admits(self.context.cluster_time()).err())
    }

    /// Reserves rate-limit capacity for an enrolment's record. An enrolment that will be rejected
    /// is charged to the token, so that a device with a valid token does not pay for it. If the
    /// limit is exhausted, a caller that would be rejected anyway still gets the reason for that
    /// rejection.
    fn reserve_record(
        &self,
        token: TokenId,
        device: DeviceId,
        address: Option<IpAddr>,
        rejection: Option<Rejection>,
    ) -> Result<Reservation<'_>, ServiceError> {
        let source = match rejection {
            Some(_) => RateLimitKey::Token(token),
            None => RateLimitKey::Device(device),
        };

        self.context.record_limiter.reserve(source).map_err(|wait| {
            let reason = rejection.as_ref().map_or(TOO_MANY_RECORDS, Rejection::reason);
            self.context.count_unauthenticated(address, ENROL_OPERATION, reason);
            rejection.map_or(ServiceError::TooManyRecords { wait }, ServiceError::Rejected)
        })
    }

    /// Renews the calling device's certificate.
    ///
    /// # Errors
    /// Fails if the renewal is too early.
    pub async fn renew(
        &self,
        permit: &Permit,
        request_id: RequestId,
        csr: &[u8],
    ) -> Result<IssuedCertificate, ServiceError> {
        let &Actor::Agent(device) = permit.actor() else {
            return Err(ServiceError::Unexpected("the permit does not belong to a device"));
        };
        let caller = permit.caller();

        // Catch up first. The response to a report may have told the device to renew because of a
        // log entry that this node has not applied yet.
        self.context.read_barrier().await?;
        self.refuse_shared(device)?;
        self.refuse_early(caller)?;

        let certificate = self.sign_renewal(device, csr).await.inspect_err(|error| {
            if let ServiceError::Csr(error) = error {
                self.context.counters().count_refused_enrolment();
                self.context.count_denied(
                    caller.origin(),
                    permit.operation().name(),
                    error.reason(),
                );
            }
        })?;

        let body = CommandBody::Renew(Renew {
            device,
            certificate,
            old_not_before: caller.not_before(),
            old_not_after: caller.not_after(),
            expired: false,
        });
        match self.commit_certificate(permit.into(), request_id, body).await {
            Ok(committed) => {
                self.context.counters().count_renewal();
                Ok(committed.certificate)
            }
            Err(error @ ServiceError::Rejected(_)) => {
                self.context.counters().count_refused_enrolment();
                Err(error)
            }
            Err(error) => Err(error),
        }
    }

    /// Rejects a renewal for a device id that several machines share, as the state machine would.
    /// These machines keep retrying, and rejecting them here keeps their attempts from adding audit
    /// records.
    fn refuse_shared(&self, device: DeviceId) -> Result<(), ServiceError> {
        let record = query::device(self.context.consensus().state_store(), device)?;
        match record {
            Some(record) if record.is_shared => Err(Rejection::DeviceIdShared.into()),
            _ => Ok(()),
        }
    }

    /// Rejects a renewal before two thirds of the certificate's lifetime have passed, unless the
    /// device must move to a newer CA. The state machine has the same rule. Devices may try every
    /// day, and rejecting them here keeps their attempts from adding audit records.
    fn refuse_early(&self, caller: &Caller) -> Result<(), ServiceError> {
        let from = caller.not_before().two_thirds_to(caller.not_after());
        let now = self.context.cluster_time();
        if now < from
            && !query::needs_ca_migration(
                self.context.consensus().state_store(),
                caller.certificate(),
            )?
        {
            return Err(Rejection::RenewalTooEarly(from).into());
        }
        Ok(())
    }

    /// Looks up an enrolment token, and rejects it if it is unknown. On a local miss this node
    /// catches up first; a token that it still does not know is unknown to the whole cluster.
    async fn find_token(
        &self,
        token: &EnrolmentToken,
        address: Option<IpAddr>,
    ) -> Result<Token, ServiceError> {
        if let Some(stored_token) = self.find_token_locally(token)? {
            return Ok(stored_token);
        }

        self.context.read_barrier().await?;
        self.find_token_locally(token)?.ok_or_else(|| {
            self.context.count_unauthenticated(
                address,
                ENROL_OPERATION,
                Rejection::UnknownToken.reason(),
            );
            Rejection::UnknownToken.into()
        })
    }

    fn find_token_locally(&self, token: &EnrolmentToken) -> Result<Option<Token>, ServiceError> {
        let stored_token = query::token(self.context.consensus().state_store(), token.id())?;
        Ok(stored_token.filter(|stored_token| stored_token.digest == token.digest()))
    }

    async fn sign_renewal(
        &self,
        device: DeviceId,
        csr: &[u8],
    ) -> Result<DeviceCertificate, ServiceError> {
        let uri = Actor::Agent(device).spiffe_uri(self.context.cluster());
        self.sign(device, read_csr(csr, &uri)?).await
    }

    async fn sign(
        &self,
        device: DeviceId,
        public_key: CertificateKey,
    ) -> Result<DeviceCertificate, ServiceError> {
        let newest = query::agent_cas(self.context.consensus().state_store())?
            .pop()
            .ok_or(ServiceError::NoAgentCa)?;

        let mut decryptor = self.sealing.decryptor()?;
        if agent_ca_number(decryptor.as_ref())? != Some(newest.number) {
            refresh_sealing(&self.context, &self.sealing).await?;
            decryptor = self.sealing.decryptor()?;
        }

        let signed = sign_with_agent_ca(
            decryptor.as_ref(),
            newest.number,
            device,
            &public_key,
            self.context.now(),
        )?;
        let SignedDeviceCertificate { der, leaf, agent_ca } = signed;
        Ok(DeviceCertificate {
            der,
            not_before: leaf.not_before,
            not_after: leaf.not_after,
            public_key,
            agent_ca,
        })
    }

    /// Proposes an enrolment or renewal command, and returns the device certificate that was
    /// committed.
    async fn commit_certificate(
        &self,
        proposer: Proposer,
        request_id: RequestId,
        body: CommandBody,
    ) -> Result<CommittedCertificate, ServiceError> {
        let answer = self.context.propose_as(proposer, request_id, body).await?;
        let Accepted::Enrolled(enrolled) = answer.accepted else {
            return Err(ServiceError::Unexpected("wrong result type for an enrolment command"));
        };
        let Enrolled { certificate, not_after, agent_ca, repeated } = enrolled;

        let cas = query::agent_cas(self.context.consensus().state_store())?;
        let ca = cas.into_iter().find(|ca| ca.number == agent_ca);
        // The response to a retry may refer to a CA that this node has not applied yet. Report an
        // unknown outcome, so that the client retries.
        let ca = ca.ok_or(RaftError::OutcomeUnknown)?;

        let chain = [certificate, ca.certificate];
        let certificate = IssuedCertificate { chain, not_after, position: answer.position };
        Ok(CommittedCertificate { certificate, is_retry: repeated })
    }

    /// Creates the first or the next agent CA.
    pub async fn create_agent_ca(
        &self,
        permit: &Permit,
        request_id: RequestId,
        number: u32,
    ) -> Result<(AgentCaView, Position), ServiceError> {
        self.context.read_barrier_permitted(permit).await?;
        self.context.refuse_sealed()?;

        let root = self.sealing.root_key().await?;
        let keyring = query::keyring(self.context.consensus().state_store())?
            .ok_or(ServiceError::NotInitialised)?;

        // Start the CA's validity no later than the time that the cluster has accepted. If this
        // clock is ahead and is later corrected, the CA is then still valid.
        let now = self.context.now().min(self.context.consensus().current_meta().accepted_time());
        let cluster = self.context.cluster();
        // Verify the root key first, because no node could unwrap a CA key that was wrapped with
        // the wrong root key.
        root.check(cluster, &keyring.root_check)
            .map_err(|error| ServiceError::Sealed(error.to_string()))?;

        let parts = AgentCaParts::create(&root, cluster, number, now, &mut system_rng())
            .map_err(|_| ServiceError::Unexpected("failed to generate an agent CA"))?;
        let ca = AgentCa {
            number,
            certificate: parts.certificate,
            private_key: Wrapped(parts.private_key),
        };

        let root_check = keyring.root_check;
        let body = CommandBody::CreateAgentCa(NewAgentCa { ca, root_check });
        let answer = self.context.propose(permit, request_id, body).await?;
        let Accepted::Done { .. } = answer.accepted else {
            return Err(ServiceError::Unexpected(
                "wrong result type for the creation of an agent CA",
            ));
        };

        self.context.wait_applied(answer.position).await?;
        refresh_sealing(&self.context, &self.sealing).await?;
        let ca = self
            .known_agent_cas()?
            .into_iter()
            .find(|ca| ca.number == number)
            .ok_or(ServiceError::Unexpected("the new CA is not there"))?;
        Ok((ca, answer.position))
    }

    /// Returns the agent CAs, oldest first.
    pub async fn agent_cas(&self, permit: &Permit) -> Result<Vec<AgentCaView>, ServiceError> {
        self.context.read_barrier_permitted(permit).await?;
        self.known_agent_cas()
    }

    fn known_agent_cas(&self) -> Result<Vec<AgentCaView>, ServiceError> {
        let cas = query::agent_cas(self.context.consensus().state_store())?
            .into_iter()
            .map(|ca| AgentCaView { number: ca.number, certificate: ca.certificate })
            .collect();
        Ok(cas)
    }

    /// Issues an enrolment token.
    pub async fn issue_token(
        &self,
        permit: &Permit,
        request_id: RequestId,
        issue: IssueToken,
    ) -> Result<IssuedToken, ServiceError> {
        let id = issue.id;
        let body = CommandBody::IssueToken(issue);
        let change = self.context.change(permit, request_id, body).await?;
        self.context.wait_applied(change.position).await?;

        let token = query::token(self.context.consensus().state_store(), id)?
            .ok_or(ServiceError::Unexpected("the new token is not there"))?;
        Ok(IssuedToken { expires_at: token.expires_at, position: change.position })
    }
}

fn agent_ca_number(decryptor: &dyn KeyDecryptor) -> Result<Option<u32>, ServiceError> {
    Ok(decryptor.agent_ca().map_err(agent_ca_integrity_error)?.map(AgentCaSigner::number))
}

fn agent_ca_integrity_error(error: &CryptoError) -> ServiceError {
    ServiceError::Integrity(format!("failed to decrypt the stored agent CA: {error}"))
}

fn sign_with_agent_ca(
    decryptor: &dyn KeyDecryptor,
    number: u32,
    device: DeviceId,
    public_key: &CertificateKey,
    now: Timestamp,
) -> Result<SignedDeviceCertificate, ServiceError> {
    let ca = decryptor
        .agent_ca()
        .map_err(agent_ca_integrity_error)?
        .filter(|ca| ca.number() == number)
        .ok_or_else(|| ServiceError::Sealed(format!("agent CA {number} is not unlocked here")))?;

    ca.sign(device, public_key, now, &mut system_rng()).map_err(|error| match error {
        CryptoError::AgentCaExpired(_) => ServiceError::AgentCaExpired,
        _ => ServiceError::Unexpected("a certificate can't be signed"),
    })
}
