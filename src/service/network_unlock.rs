//! Network unlock: answers the anonymous requests of booting machines, and creates bindings.
//!
//! A server answers only from its own state, and only under two conditions. The state must be
//! confirmed by a read barrier or a commit that began after the request arrived. And the state must
//! already contain the audit record of the answer.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use holdfast_auth::Permit;
use holdfast_core::bug_injection::{self, InjectedBug};
use holdfast_core::crypto::CryptoError;
use holdfast_core::crypto::tang::{ExchangeKey, ExchangeRequest, Point};
use holdfast_core::domain::{DeviceId, Epoch, Text, VolumeId};
use holdfast_state::query::{self, UnlockDecision};
use holdfast_state::{BindingKey, CommandBody, NetworkUnlock, Rejection, StateMeta, UnlockAddress};
use tokio::sync::Semaphore;

use crate::context::new_request_id;
use crate::{Context, Sealing, ServiceError};

/// Maximum number of requests that use Raft at once, so that a flood leaves room for other calls.
const MAX_CONCURRENT_DECISIONS: usize = 128;
/// Interval between the attempts for a held request.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The use cases of network unlock.
pub struct NetworkUnlockService {
    context: Arc<Context>,
    sealing: Arc<Sealing>,
    decisions: Semaphore,
}

impl NetworkUnlockService {
    pub fn new(context: Arc<Context>, sealing: Arc<Sealing>) -> Self {
        Self { context, sealing, decisions: Semaphore::new(MAX_CONCURRENT_DECISIONS) }
    }

    /// Creates a binding for a volume of the calling device, and returns its public exchange key.
    /// A retry creates another binding, and the agent later reports the unused one as removed.
    pub async fn create_binding(
        &self,
        permit: &Permit,
        device: DeviceId,
        volume: VolumeId,
    ) -> Result<Point, ServiceError> {
        self.context.read_barrier_permitted(permit).await?;
        self.context.refuse_sealed()?;

        let epoch = query::keyring(self.context.consensus().state_store())?
            .and_then(|mut keyring| keyring.epochs.pop())
            .ok_or(ServiceError::NotInitialised)?
            .epoch;

        let nonce = holdfast_core::runtime::random_uuid().into_bytes();
        let public_key = self.exchange_key(epoch, device, volume, &nonce)?.public_key();
        let key = BindingKey { id: public_key.thumbprint(), volume, epoch, nonce };

        let body = CommandBody::NetworkUnlock(NetworkUnlock::Create { device, key });
        self.context.change(permit, new_request_id(), body).await?;
        Ok(public_key)
    }

    /// Publishes this server's address as `host:port`, unless the state already has it.
    pub async fn announce(&self, address: &Text) -> Result<(), ServiceError> {
        let entry = UnlockAddress { node: self.context.node(), address: address.clone() };
        if !query::unlock_addresses(self.context.consensus().state_store())?.contains(&entry) {
            let body = CommandBody::NetworkUnlock(NetworkUnlock::Announce(entry.address));
            self.context.propose_as(self.context.node_proposer(), new_request_id(), body).await?;
        }
        Ok(())
    }

    /// Returns true if the local state, which may be stale, has the request's binding.
    pub fn knows(&self, request: &ExchangeRequest) -> Result<bool, ServiceError> {
        let bindings = query::bindings(self.context.consensus().state_store(), request.device)?;
        Ok(bindings.iter().any(|binding| binding.key.id == request.binding))
    }

    /// Answers a request from `address`. It waits for as long as there is no quorum or this server
    /// is sealed, so the caller must set a timeout. The future can be dropped at any time.
    ///
    /// # Errors
    /// Returns [`ServiceError::Rejected`] with the reason for a refusal, which is audited unless it
    /// is [`Rejection::UnknownBinding`]. Any other error is a fault of this server.
    pub async fn answer(
        &self,
        request: &ExchangeRequest,
        address: IpAddr,
    ) -> Result<Point, ServiceError> {
        // The binding may be newer than the local state, so catch up once before rejecting it.
        // Anyone can invent an id, so a request for an unknown binding is not held, and does not
        // compete with the held requests.
        if !self.knows(request)? {
            self.context.read_barrier().await?;
            if !self.knows(request)? {
                return Err(Rejection::UnknownBinding.into());
            }
        }

        loop {
            match self.try_answer(request, address).await {
                Err(
                    ServiceError::Raft(_)
                    | ServiceError::CatchingUp
                    | ServiceError::Sealed(_)
                    | ServiceError::Rejected(Rejection::Sealed),
                ) => tokio::time::sleep(RETRY_INTERVAL).await,
                result => return result,
            }

            while self.sealing.decryptor().is_err() {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }

    async fn try_answer(
        &self,
        request: &ExchangeRequest,
        address: IpAddr,
    ) -> Result<Point, ServiceError> {
        let _slot = self.decisions.acquire().await;
        let ExchangeRequest { device, binding, point } = *request;

        if !bug_injection::is(InjectedBug::UnlockFromLocalState) {
            self.context.read_barrier().await?;
        }
        self.context.check_chain()?;

        let mut decision =
            self.decide(&self.context.consensus().current_meta(), request, address)?;
        loop {
            // Derive the key first, so that a server that lacks the key fails before it audits an
            // answer.
            let key = match decision.result {
                Ok(key) => Ok(self.exchange_key(key.epoch, device, key.volume, &key.nonce)?),
                Err(refusal) => Err(refusal),
            };
            if decision.is_audited || bug_injection::is(InjectedBug::UnlockUnaudited) {
                return Ok(key?.exchange(&point));
            }

            let body = CommandBody::NetworkUnlock(NetworkUnlock::Request { device, binding });
            let proposer = self.context.node_proposer_for(Some(address));
            let proposal = self.context.propose_as(proposer, new_request_id(), body).await?;
            self.context.wait_applied(proposal.position).await?;

            // Decide again with the time of the applied state instead of the local clock. With a
            // fast local clock, the new audit record could look outdated, and the loop would never
            // end.
            decision = self.decide(&self.context.state_meta()?, request, address)?;
        }
    }

    /// Decides a request from `address` according to the local state.
    fn decide(
        &self,
        meta: &StateMeta,
        request: &ExchangeRequest,
        address: IpAddr,
    ) -> Result<UnlockDecision, ServiceError> {
        let store = self.context.consensus().state_store();
        let decision =
            query::unlock_decision(store, meta, request.device, request.binding, address)?;
        Ok(decision.ok_or(Rejection::UnknownBinding)?)
    }

    fn exchange_key(
        &self,
        epoch: Epoch,
        device: DeviceId,
        volume: VolumeId,
        nonce: &[u8; 16],
    ) -> Result<ExchangeKey, ServiceError> {
        self.sealing.decryptor()?.exchange_key(epoch, device, volume, nonce).map_err(|error| {
            match error {
                CryptoError::UnknownEpoch(_) => crate::recovery::decryption_error(error),
                _ => ServiceError::Unexpected("deriving an exchange key failed"),
            }
        })
    }
}
