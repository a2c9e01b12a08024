//! Fence orders: from administrators on the client port, and from a restored cluster on the peer
//! port (`holdfast.peer.v1.FenceService`).

use std::sync::Arc;

use bytes::Bytes;
use holdfast_auth::{Authorities, IdentityError, Permit, identify_cached};
use holdfast_core::crypto::{CertificateError, FenceOrder, RootKeyId};
use holdfast_core::domain::Actor;
use holdfast_core::tls::PeerCertificates;
use holdfast_proto::peer::v1 as pb;
use holdfast_proto::peer::v1::fence_service_server::{FenceService, FenceServiceServer};
use holdfast_proto::v1;
use holdfast_service::{Context, Fence, FenceRefusal, ServiceError};
use holdfast_state::{CommandBody, FenceStep, query};
use parking_lot::Mutex;
use tonic::{Request, Response, Status};

use crate::grpc::api::Api;
use crate::grpc::authorizer::{ChangeRequest, parser};
use crate::grpc::{decode, encode, status};

parser!(v1::ListFormerServersRequest, (), |_request| Ok(()));

parser!(v1::FenceServerRequest, ChangeRequest, |request| {
    let id = decode::request_id(&request.request_id)?;
    Ok((id, CommandBody::Fence(FenceStep::Order(FenceOrder::from_bytes(&request.order)?))))
});

impl Api {
    pub(super) async fn list_former_servers(
        &self,
        permit: Permit,
        (): (),
    ) -> Result<v1::ListFormerServersResponse, ServiceError> {
        let former = self.context.read_linearizable(&permit, query::former_servers).await?;
        let servers = former
            .servers
            .iter()
            .map(|server| {
                let (state, running) = self.running.former_servers.state_of(server);
                let reported_key = running.as_ref().and_then(|running| running.root_key);
                v1::FormerServer {
                    node_id: server.node.get(),
                    incarnation: server.incarnation.to_string(),
                    addresses: server.addresses.iter().map(ToString::to_string).collect(),
                    backup: Some(encode::position(server.backup)),
                    backup_time_ms: server.backup_time.as_millis(),
                    root_key_id: reported_key.unwrap_or(server.root_key).to_string(),
                    state: state.into(),
                    detail: running.map(|running| running.reason).unwrap_or_default(),
                }
            })
            .collect();

        Ok(v1::ListFormerServersResponse {
            cluster_id: self.context.cluster().to_string(),
            generation: former.generation,
            servers,
        })
    }
}

/// The gRPC service on the peer port through which a restored cluster stops this server.
pub struct FenceApi {
    context: Arc<Context>,
    authorities: Arc<Authorities>,
    fence: Arc<Fence>,
    /// The last refusal that was logged. A refused order is delivered again every second, so the
    /// same refusal is logged only once.
    logged: Mutex<String>,
}

impl FenceApi {
    /// Creates the service for a tonic server. Callers are authenticated against `authorities`.
    pub fn server(
        context: Arc<Context>,
        authorities: Arc<Authorities>,
        fence: Arc<Fence>,
    ) -> FenceServiceServer<Self> {
        FenceServiceServer::new(Self { context, authorities, fence, logged: Mutex::default() })
    }

    fn identify_caller<T>(&self, request: &Request<T>) -> Result<Actor, IdentityError> {
        let peer =
            request.extensions().get::<PeerCertificates>().ok_or(CertificateError::Missing)?;
        let cluster = self.context.cluster();
        let now = self.context.now();
        Ok(identify_cached(peer, &self.authorities, cluster, now)?.actor().clone())
    }

    fn report_error(&self, error: impl Into<ServiceError>) -> Status {
        status::report(&self.context, &error.into())
    }
}

#[tonic::async_trait]
impl FenceService for FenceApi {
    async fn describe(
        &self,
        request: Request<pb::DescribeRequest>,
    ) -> Result<Response<pb::DescribeResponse>, Status> {
        self.identify_caller(&request).map_err(|error| self.report_error(error))?;

        let node = self.context.consensus();
        // Read the keyring before the generation. A joining server receives both together, so the
        // generation is valid once the keyring exists.
        let keyring =
            query::keyring(node.state_store()).map_err(|error| self.report_error(error))?;
        let Some(keyring) = keyring else { return Ok(Response::new(Default::default())) };

        let former =
            query::former_servers(node.state_store()).map_err(|error| self.report_error(error))?;
        let query_all_members = false;
        let members = node
            .statuses(query_all_members)
            .await
            .members
            .into_iter()
            .map(|status| pb::Member {
                node_id: status.member.id.get(),
                incarnation: Bytes::copy_from_slice(status.member.incarnation.as_bytes()),
                peer_address: status.member.peer_address,
                client_address: status.member.client_address,
            })
            .collect();

        Ok(Response::new(pb::DescribeResponse {
            generation: Some(former.generation),
            incarnation: Bytes::copy_from_slice(node.identity().incarnation.as_bytes()),
            members,
            root_key_id: RootKeyId::of(&keyring.root_check).to_string(),
        }))
    }

    async fn fence(
        &self,
        request: Request<pb::FenceRequest>,
    ) -> Result<Response<pb::FenceResponse>, Status> {
        let from = self.identify_caller(&request).map_err(|error| self.report_error(error))?;
        let order = FenceOrder::from_bytes(&request.get_ref().order)
            .map_err(|error| self.report_error(error))?;

        let reason = match Arc::clone(&self.fence).receive(order).await {
            Ok(()) => return Ok(Response::new(pb::FenceResponse { refusal: None })),
            Err(FenceRefusal::Service(error)) => return Err(self.report_error(error)),
            Err(refusal) => refusal.to_string(),
        };

        let previous_reason = std::mem::replace(&mut *self.logged.lock(), reason.clone());
        if previous_reason != reason {
            tracing::warn!(
                %from,
                why = reason,
                event = "fence.order_refused",
                "refused a fence order; this server continues"
            );
        }

        Ok(Response::new(pb::FenceResponse { refusal: Some(reason) }))
    }
}
