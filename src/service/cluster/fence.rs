//! Decides whether this server obeys a fence order.
//!
//! The decision uses only the local state, because there may be no quorum: the server may have come
//! back alone or sealed, and fencing one server may cost the remaining servers their quorum. The
//! state of the sender's cluster is not trusted, because anyone with a backup and its root key can
//! create a restored cluster.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use holdfast_auth::{Authorities, Operation, authorize, identify};
use holdfast_core::crypto::{FenceOrder, RootKeyId};
use holdfast_core::domain::{Actor, Timestamp};
use holdfast_core::tls::PeerCertificates;
use holdfast_state::{CommandBody, FenceStep, StateMeta, query};
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use crate::context::new_request_id;
use crate::{BackupService, Context, Sealing, ServiceError};

/// The reason why a server does not obey a fence order.
#[derive(Debug, thiserror::Error)]
pub enum FenceRefusal {
    /// The order names another cluster, node or data directory.
    #[error("the order is for another server")]
    OtherServer,
    /// The server's generation is not older than the order's.
    #[error("the server belongs to the restored cluster, or to a later one")]
    NotSuperseded,
    /// The order was not signed with the server's current root key.
    #[error("sign a new order with root key {0}")]
    RootKey(RootKeyId),
    /// The order was not signed by one of the server's administrators.
    #[error("one of its own administrators must sign a new order ({0})")]
    Administrator(String),
    /// The order was undone on the server's host.
    #[error("the fence was undone on its host, so only a new order stops it")]
    Undone,
    /// The server lacks the public key that verifies the root key's signature.
    #[error("it cannot verify the order until it has been unsealed once with its root key")]
    NeverUnsealed,
    /// The order cannot be written to the data directory.
    #[error("it cannot store the order: {0}")]
    Storage(std::io::Error),
    /// The server's state cannot be read.
    #[error(transparent)]
    Service(#[from] ServiceError),
}

/// The recipient of the fence orders for this server.
pub struct Fence {
    context: Arc<Context>,
    authorities: Arc<Authorities>,
    backups: BackupService,
    is_fenced: watch::Sender<bool>,
    /// Serialises the writes of an order, which all restored servers deliver at the same time. If
    /// the disk hangs, only one thread therefore waits for it.
    write_lock: Arc<Mutex<()>>,
    /// The time of the last command before this start, or of the start if there was none.
    last_active: Timestamp,
    started: Instant,
}

impl Fence {
    /// Creates the recipient. Administrators are authenticated against `authorities`.
    pub fn new(
        context: Arc<Context>,
        sealing: Arc<Sealing>,
        authorities: Arc<Authorities>,
    ) -> Arc<Self> {
        let backups = BackupService::new(Arc::clone(&context), sealing);
        let is_fenced = watch::Sender::default();
        let write_lock = Arc::default();

        let meta = StateMeta::load(context.consensus().state_store())
            .inspect_err(|fault| context.report_fault(fault))
            .unwrap_or_default();
        let last_active = if meta.cluster.is_some() { meta.time } else { context.now() };
        let started = Instant::now();

        Arc::new(Self {
            context,
            authorities,
            backups,
            is_fenced,
            write_lock,
            last_active,
            started,
        })
    }

    /// Returns true if an order was accepted, so that the server must stop.
    pub fn is_fenced(&self) -> bool {
        *self.is_fenced.borrow()
    }

    /// Waits until an order is accepted.
    pub async fn fenced(&self) {
        // The wait fails only without a sender, which `self` holds.
        drop(self.is_fenced.subscribe().wait_for(|is_fenced| *is_fenced).await);
    }

    /// Verifies an order, stores it durably, and completes [`Fence::fenced`].
    pub async fn receive(self: Arc<Self>, order: FenceOrder) -> Result<(), FenceRefusal> {
        let administrator = self.verify(&order).await?;

        let turn = Arc::clone(&self.write_lock).lock_owned().await;
        // The task continues if the caller disconnects, so a stored order always stops the server.
        holdfast_core::runtime::blocking(move || {
            let _one_at_a_time = turn;
            let markers = self.context.consensus().data_dir().fence_markers();
            let is_stored = markers.set(&order).map_err(FenceRefusal::Storage)?;
            if !is_stored {
                return Err(FenceRefusal::Undone);
            }

            let was_fenced = self.is_fenced.send_replace(true);
            if !was_fenced {
                tracing::warn!(
                    %administrator,
                    order = %order.fields().id,
                    event = "fence.order_accepted",
                    "accepted a fence order from a restored cluster; stopping"
                );
            }
            Ok(())
        })
        .await
        .map_err(|_| ServiceError::Unexpected("a write task was aborted"))?
    }

    /// Returns the current time, not counting the time for which the server was switched off. The
    /// signer's certificate is checked at this time, because an order may wait for the server for
    /// longer than that certificate is valid.
    fn time_without_outage(&self) -> Timestamp {
        let uptime_ms = self.started.elapsed().as_secs().saturating_mul(1000);
        Timestamp::from_millis(self.last_active.as_millis().saturating_add(uptime_ms))
            .min(self.context.now())
    }

    /// Returns the administrator who has signed a valid order.
    async fn verify(&self, order: &FenceOrder) -> Result<Actor, FenceRefusal> {
        let fields = order.fields();
        let node = self.context.consensus();
        let identity = node.identity();
        if (fields.cluster, fields.node, fields.incarnation)
            != (identity.cluster, identity.id, identity.incarnation)
        {
            return Err(FenceRefusal::OtherServer);
        }

        let key = self.backups.key().await.map_err(|error| match error {
            ServiceError::Sealed(_) => FenceRefusal::NeverUnsealed,
            other => other.into(),
        })?;

        let former = query::former_servers(node.state_store()).map_err(ServiceError::from)?;
        if fields.generation <= former.generation {
            return Err(FenceRefusal::NotSuperseded);
        }

        let root_key_id = RootKeyId::of(key.authority().root_check());
        order.verify_root_key(key.authority()).map_err(|_| FenceRefusal::RootKey(root_key_id))?;

        let chain = order
            .verify_user_signature()
            .map_err(not_accepted)?
            .iter()
            .map(|der| der.to_vec())
            .collect();
        let peer = PeerCertificates::new(chain, SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)));
        // Check the certificate no earlier than this server's own time. The signer chooses
        // `signed_at`, and could otherwise backdate an order to use an expired certificate.
        let time = fields.signed_at.max(self.time_without_outage());
        let signer =
            identify(&peer, &self.authorities, identity.cluster, time).map_err(not_accepted)?;

        self.context.check_denied(&signer).map_err(|error| match error {
            ServiceError::Denied(denied) => not_accepted(denied),
            other => other.into(),
        })?;
        let roles = self.context.roles(&signer)?;
        authorize(&signer, Operation::FenceServer, None, &roles).map_err(not_accepted)?;
        Ok(signer.actor().clone())
    }
}

fn not_accepted(reason: impl std::fmt::Display) -> FenceRefusal {
    FenceRefusal::Administrator(reason.to_string())
}

impl Context {
    /// Records what this node has learned about a former server, and waits until it is applied
    /// here.
    pub async fn record_fence_step(&self, step: FenceStep) -> Result<(), ServiceError> {
        let proposer = self.node_proposer();
        let id = new_request_id();
        let answer = self.propose_as(proposer, id, CommandBody::Fence(step)).await?;
        self.wait_applied(answer.position).await
    }
}
