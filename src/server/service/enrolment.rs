//! Enrolment: the CA of devices, one-time tokens, and certificates for devices.

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_auth::{Caller, Permit};
use holdfast_core::crypto::{
    AgentCaParts, AgentCaSigner, CryptoError, EnrolmentToken, SignedDevice, read_csr, system_rng,
};
use holdfast_core::domain::{Actor, CertificateKey, DeviceId, RequestId, Timestamp, TokenId};
use holdfast_replication::raft::RaftError;
use holdfast_state::{
    Accepted, AgentCa, CommandBody, DeviceCertificate, Enrol, Enrolled, Identity, IssueToken,
    NewAgentCa, Position, Rejection, Renew, Token, Wrapped, query,
};

use super::allowance::{Claim, Source, TOO_MANY_RECORDS};
use super::proposing::Proposer;
use super::sealing::refresh_sealing;
use super::{Context, Opener, Sealing, ServiceError};

/// What a refused enrolment is called in audit records; it has no permit that names it.
const ENROL: &str = "Enrol";

/// A device's certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Issued {
    /// The certificate and that of its CA, DER.
    pub chain: [Bytes; 2],
    /// Until when it is valid.
    pub not_after: Timestamp,
    /// Whether the device had enrolled before.
    pub again: bool,
    /// Entry that recorded it.
    pub position: Position,
}

/// A CA of devices, without its secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentCaView {
    /// Its number.
    pub number: u32,
    /// Its certificate, DER.
    pub certificate: Bytes,
}

/// A token is issued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IssuedToken {
    /// Until when it is valid.
    pub expires_at: Timestamp,
    /// Entry that issued it.
    pub position: Position,
}

/// Use cases of devices that want certificates, and of those who let them in.
pub struct EnrolmentService {
    context: Arc<Context>,
    sealing: Arc<Sealing>,
}

impl EnrolmentService {
    /// Over the shared context and the keyring of this node.
    pub fn new(context: Arc<Context>, sealing: Arc<Sealing>) -> Self {
        Self { context, sealing }
    }

    /// Enrols a device: signs its certificate, records that, and only then gives it away.
    /// `shared_id` is the shared id that the machine would otherwise have used.
    ///
    /// # Errors
    /// If the token does not let the device in, the request is not acceptable, this node is sealed, or nobody knows whether
    /// it was done.
    pub async fn enrol(
        &self,
        request_id: RequestId,
        token: &EnrolmentToken,
        (device, shared_id): (DeviceId, Option<DeviceId>),
        address: Option<IpAddr>,
        csr: &[u8],
    ) -> Result<Issued, ServiceError> {
        let enrolled = self.try_enrol(request_id, token, (device, shared_id), address, csr).await;
        match &enrolled {
            Ok((issued, repeated)) => {
                if !repeated {
                    self.context.counters().enrolled(issued.again);
                }
                if issued.again && !repeated {
                    tracing::warn!(%device, token = %token.id(), "a device has enrolled again");
                }
            }
            Err(ServiceError::Rejected(rejection)) => {
                self.context.counters().enrolment_refused();
                let (reason, token) = (rejection.reason(), token.id());
                tracing::info!(%device, %token, reason, "refused an enrolment");
            }
            Err(ServiceError::Csr(error)) => {
                self.context.counters().enrolment_refused();
                self.context.count_stranger(address, ENROL, error.reason());
            }
            Err(_) => {}
        }
        enrolled.map(|(issued, _)| issued)
    }

    async fn try_enrol(
        &self,
        request_id: RequestId,
        token: &EnrolmentToken,
        (device, shared_id): (DeviceId, Option<DeviceId>),
        address: Option<IpAddr>,
        csr: &[u8],
    ) -> Result<(Issued, bool), ServiceError> {
        if !self.context.consensus().initialized() {
            return Err(ServiceError::NotInitialised);
        }
        // Whoever has no token gets no further than this: nothing of theirs is parsed, signed or put in the log.
        let known = self.known(token, address).await?;
        if shared_id.is_some() && !is_from_machine_id(device) {
            return Err(Rejection::ForeignDevice.into());
        }
        let certificate = self.sign(device, csr).await?;
        let refusal = self.foreseen(&known, device, request_id, &certificate)?;
        let claim = self.claim(known.id, (device, address), refusal)?;
        let body = CommandBody::Enrol(Enrol {
            token: token.id(),
            token_digest: token.digest(),
            device,
            shared_id,
            certificate,
        });
        let enrolled = self.record(self.context.own_for(address), request_id, body).await;
        let is_bounded = match &enrolled {
            // By the token: so many may enrol with it.
            Ok((_, repeated)) => !repeated,
            Err(ServiceError::Raft(error)) => *error != RaftError::OutcomeUnknown,
            Err(_) => false,
        };
        if is_bounded {
            claim.give_back();
        }
        enrolled
    }

    /// Why the state machine will refuse an enrolment, as far as this node knows. A device whose answer was lost gets it again, whatever
    /// has become of the token.
    fn foreseen(
        &self,
        token: &Token,
        device: DeviceId,
        request_id: RequestId,
        new: &DeviceCertificate,
    ) -> Result<Option<Rejection>, ServiceError> {
        let known = query::enrolment(self.context.consensus().view(), device)?;
        let repeated = known.is_some_and(|known| {
            known.token == Some(token.id) && known.is_answer_to(request_id, new)
        });
        let now = self.context.now().max(self.context.heads()?.time);
        if repeated {
            return Ok(None);
        }
        match (token.admits(device, now), self.refuse_shared(device)) {
            (Err(why), _) | (Ok(()), Err(ServiceError::Rejected(why))) => Ok(Some(why)),
            (Ok(()), other) => other.map(|()| None),
        }
    }

    /// Room for the record of an enrolment. What a token is refused for is the token's affair, so that nobody who comes with a good
    /// one pays for it; without room, whoever is refused in any case still hears why.
    fn claim(
        &self,
        token: TokenId,
        (device, address): (DeviceId, Option<IpAddr>),
        refusal: Option<Rejection>,
    ) -> Result<Claim<'_>, ServiceError> {
        let source = match refusal {
            Some(_) => Source::Token(token),
            None => Source::Device(device),
        };
        self.context.allowance.claim(source).map_err(|wait| {
            let reason = refusal.as_ref().map_or(TOO_MANY_RECORDS, Rejection::reason);
            self.context.count_stranger(address, ENROL, reason);
            refusal.map_or(ServiceError::TooManyRecords { wait }, ServiceError::Rejected)
        })
    }

    /// Renews the certificate of the calling device. Where other machines go by its id as well, it is to name one of its own, and gets a
    /// certificate for that.
    ///
    /// # Errors
    /// If it is too early, the id is or is not the device's own, the request is not acceptable, this node is sealed, or nobody knows
    /// whether it was done.
    pub async fn renew(
        &self,
        permit: &Permit,
        request_id: RequestId,
        own_id: Option<DeviceId>,
        csr: &[u8],
    ) -> Result<Issued, ServiceError> {
        let Actor::Agent(shown) = permit.actor() else {
            return Err(ServiceError::Unexpected("the permit is no device's"));
        };
        let caller = permit.caller();
        let device = own_id.unwrap_or(*shown);
        if device != *shown && !is_from_machine_id(device) {
            return Err(Rejection::ForeignDevice.into());
        }
        if device == *shown {
            // The answer to a report may have sent the device here before this node has applied why.
            self.context.read(false).await?;
            self.refuse_shared(device)?;
            self.refuse_early(caller)?;
        }
        let certificate = self.sign(device, csr).await.inspect_err(|error| {
            if let ServiceError::Csr(error) = error {
                self.context.counters().enrolment_refused();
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
        });
        let renewed = self.record(permit.into(), request_id, body).await;
        match &renewed {
            Ok(_) => self.context.counters().renewed(),
            Err(ServiceError::Rejected(_)) => self.context.counters().enrolment_refused(),
            Err(_) => {}
        }
        renewed.map(|(issued, _)| issued)
    }

    /// Refuses another certificate for an id that several machines go by, as the state machine will. They are asked to come by each
    /// answer to a report, and that is to leave nothing behind.
    fn refuse_shared(&self, device: DeviceId) -> Result<(), ServiceError> {
        let known = query::device(self.context.consensus().view(), device)?;
        match known {
            Some(known) if known.identity == Identity::Shared => {
                Err(Rejection::DeviceIdShared.into())
            }
            _ => Ok(()),
        }
    }

    /// Refuses who comes too early, as the state machine will: devices may try each day, and that is to leave nothing behind.
    fn refuse_early(&self, caller: &Caller) -> Result<(), ServiceError> {
        let from = caller.not_before().two_thirds_to(caller.not_after());
        let now = self.context.now().max(self.context.heads()?.time);
        if now < from && !query::moves(self.context.consensus().view(), caller.certificate())? {
            return Err(Rejection::RenewalTooEarly(from).into());
        }
        Ok(())
    }

    /// Refuses who has no token: what this node does not know, nobody knows once it has caught up.
    async fn known(
        &self,
        token: &EnrolmentToken,
        address: Option<IpAddr>,
    ) -> Result<Token, ServiceError> {
        if let Some(known) = self.known_here(token)? {
            return Ok(known);
        }
        self.context.read(false).await?;
        self.known_here(token)?.ok_or_else(|| {
            self.context.count_stranger(address, ENROL, Rejection::UnknownToken.reason());
            Rejection::UnknownToken.into()
        })
    }

    fn known_here(&self, token: &EnrolmentToken) -> Result<Option<Token>, ServiceError> {
        let known = query::token(self.context.consensus().view(), token.id())?;
        Ok(known.filter(|known| known.digest == token.digest()))
    }

    async fn sign(&self, device: DeviceId, csr: &[u8]) -> Result<DeviceCertificate, ServiceError> {
        let uri = Actor::Agent(device).spiffe_uri(self.context.cluster());
        let public_key = read_csr(csr, &uri)?;
        let newest = query::agent_cas(self.context.consensus().view())?.pop();
        let newest = newest.ok_or(ServiceError::NoAgentCa)?;
        let mut opener = self.sealing.opener()?;
        if number_of(opener.as_ref())? != Some(newest.number) {
            refresh_sealing(&self.context, &self.sealing).await?;
            opener = self.sealing.opener()?;
        }
        let signed =
            sign_by(opener.as_ref(), newest.number, device, &public_key, self.context.now())?;
        let SignedDevice { der, leaf, agent_ca } = signed;
        Ok(DeviceCertificate {
            der,
            not_before: leaf.not_before,
            not_after: leaf.not_after,
            public_key,
            agent_ca,
        })
    }

    /// Proposes, and answers with the certificate that counts: this one, or that of the try that this one repeats.
    async fn record(
        &self,
        proposer: Proposer,
        request_id: RequestId,
        body: CommandBody,
    ) -> Result<(Issued, bool), ServiceError> {
        let answer = self.context.propose_as(proposer, request_id, body).await?;
        let Accepted::Enrolled(enrolled) = answer.accepted else {
            return Err(ServiceError::Unexpected("an enrolment has another answer"));
        };
        let Enrolled { certificate, not_after, agent_ca, again, repeated } = enrolled;
        let cas = query::agent_cas(self.context.consensus().view())?;
        let ca = cas.into_iter().find(|ca| ca.number == agent_ca);
        // A repeated answer may be of a newer CA than this node knows of: it is asked for once more then.
        let ca = ca.ok_or(RaftError::OutcomeUnknown)?;
        let chain = [certificate, ca.certificate];
        Ok((Issued { chain, not_after, again, position: answer.position }, repeated))
    }

    /// Makes the first CA of devices, or the next one.
    ///
    /// # Errors
    /// If it was refused, this node has no root key, or nobody knows whether it was done.
    pub async fn create_agent_ca(
        &self,
        permit: &Permit,
        request_id: RequestId,
        number: u32,
    ) -> Result<(AgentCaView, Position), ServiceError> {
        self.context.read_permitted(permit, false).await?;
        self.context.refuse_sealed()?;
        let root = self.sealing.root_key()?;
        let keyring = query::keyring(self.context.consensus().view())?;
        let keyring = keyring.ok_or(ServiceError::NotInitialised)?;
        let (cluster, now) = (self.context.cluster(), self.context.now());
        // A key that is wrapped by another root key would open for nobody.
        root.check(cluster, &keyring.root_check)
            .map_err(|error| ServiceError::Sealed(error.to_string()))?;
        let made = AgentCaParts::create(&root, cluster, number, now, &mut system_rng())
            .map_err(|_| ServiceError::Unexpected("a CA can't be made"))?;
        let ca = AgentCa {
            number,
            certificate: made.certificate,
            private_key: Wrapped(made.private_key),
        };
        let root_check = keyring.root_check;
        let body = CommandBody::CreateAgentCa(NewAgentCa { ca, root_check });
        let answer = self.context.propose(permit, request_id, body).await?;
        let Accepted::Done { .. } = answer.accepted else {
            return Err(ServiceError::Unexpected("a new CA has another answer"));
        };
        self.context.wait_applied(answer.position).await?;
        refresh_sealing(&self.context, &self.sealing).await?;
        let cas = self.known_agent_cas()?;
        let ca = cas.into_iter().find(|ca| ca.number == number);
        Ok((ca.ok_or(ServiceError::Unexpected("the new CA is not there"))?, answer.position))
    }

    /// The CAs of devices, the first one first.
    ///
    /// # Errors
    /// If no quorum answers.
    pub async fn agent_cas(&self, permit: &Permit) -> Result<Vec<AgentCaView>, ServiceError> {
        self.context.read_permitted(permit, false).await?;
        self.known_agent_cas()
    }

    fn known_agent_cas(&self) -> Result<Vec<AgentCaView>, ServiceError> {
        let cas = query::agent_cas(self.context.consensus().view())?.into_iter();
        let view = |ca: AgentCa| AgentCaView { number: ca.number, certificate: ca.certificate };
        Ok(cas.map(view).collect())
    }

    /// Issues a token.
    ///
    /// # Errors
    /// If it was refused, or nobody knows whether it was done.
    pub async fn issue_token(
        &self,
        permit: &Permit,
        request_id: RequestId,
        issue: IssueToken,
    ) -> Result<IssuedToken, ServiceError> {
        let id = issue.id;
        let body = CommandBody::IssueToken(issue);
        let done = self.context.change(permit, request_id, body).await?;
        self.context.wait_applied(done.position).await?;
        let token = query::token(self.context.consensus().view(), id)?;
        let token = token.ok_or(ServiceError::Unexpected("the new token is not there"))?;
        Ok(IssuedToken { expires_at: token.expires_at, position: done.position })
    }
}

/// Returns true for an id that is derived from a machine id (UUID version 8). Only such an id may
/// replace a shared one: a firmware UUID could belong to a machine that has yet to enrol.
fn is_from_machine_id(device: DeviceId) -> bool {
    device.uuid().get_version_num() == 8
}

fn number_of(opener: &dyn Opener) -> Result<Option<u32>, ServiceError> {
    Ok(opener.agent_ca().map_err(does_not_open)?.map(AgentCaSigner::number))
}

fn does_not_open(error: &CryptoError) -> ServiceError {
    ServiceError::Integrity(format!("the agent CA that is stored does not open: {error}"))
}

fn sign_by(
    opener: &dyn Opener,
    number: u32,
    device: DeviceId,
    public_key: &CertificateKey,
    now: Timestamp,
) -> Result<SignedDevice, ServiceError> {
    let ca = opener.agent_ca().map_err(does_not_open)?.filter(|ca| ca.number() == number);
    let not_here = || ServiceError::Sealed(format!("agent CA {number} is not unlocked here"));
    let signed = ca.ok_or_else(not_here)?.sign(device, public_key, now, &mut system_rng());
    signed.map_err(|error| match error {
        CryptoError::AgentCaExpired(_) => ServiceError::AgentCaExpired,
        _ => ServiceError::Unexpected("a certificate can't be signed"),
    })
}
