//! `holdfast.peer.v1.UnsealService` on the peer port, through which another node requests the root
//! key.

use std::sync::Arc;

use holdfast_auth::Authorities;
use holdfast_proto::peer::v1 as pb;
use holdfast_proto::peer::v1::unseal_service_server::{UnsealService, UnsealServiceServer};
use holdfast_replication::raft::transport::root_key;
use tonic::{Request, Response, Status};

use crate::grpc::cluster::peer::authenticate_sender;
use crate::grpc::status;
use holdfast_service::{Context, PeerUnsealing};

/// The gRPC service on the peer port that sends the root key to members that have restarted.
pub struct UnsealApi {
    context: Arc<Context>,
    authorities: Arc<Authorities>,
    service: Arc<PeerUnsealing>,
}

impl UnsealApi {
    /// Creates the gRPC service for peer unsealing. Callers are authenticated against
    /// `authorities`.
    pub fn new(
        context: Arc<Context>,
        authorities: Arc<Authorities>,
        service: Arc<PeerUnsealing>,
    ) -> Self {
        Self { context, authorities, service }
    }

    /// Wraps the peer unsealing service for use in a tonic server.
    pub fn into_server(self) -> UnsealServiceServer<Self> {
        UnsealServiceServer::new(self)
    }
}

#[tonic::async_trait]
impl UnsealService for UnsealApi {
    async fn get_root_key(
        &self,
        request: Request<pb::GetRootKeyRequest>,
    ) -> Result<Response<pb::GetRootKeyResponse>, Status> {
        let cluster = self.context.cluster();
        let now = self.context.now();
        let (sender, caller) = authenticate_sender(&request, &self.authorities, cluster, now)?;
        let public_key =
            root_key::decode_request(request.get_ref()).map_err(Status::invalid_argument)?;

        let sealed_key = self
            .service
            .send_root_key(&sender, &caller, &public_key)
            .await
            .map_err(|error| status::report(&self.context, &error))?;
        Ok(Response::new(root_key::encode_response(&sealed_key)))
    }
}
