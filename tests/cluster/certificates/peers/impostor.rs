//! A fake peer port that has a node's certificate and returns the responses that a test chooses.

use std::pin::Pin;

use bytes::Bytes;
use futures::Stream;
use holdfast_core::tls::{IncomingOptions, incoming, peer_port_config};
use holdfast_proto::peer::v1 as pb;
use holdfast_proto::peer::v1::peer_service_server::{PeerService, PeerServiceServer};
use tokio::sync::watch;
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};

use super::{identity, node_ca};
use crate::support::harness::Harness;

/// A fake peer service that impersonates a node.
#[derive(Default)]
pub(super) struct Impostor {
    /// The response to `hello`. If `None`, the call fails.
    pub(super) greeting: Option<pb::HelloResponse>,
    /// A log index at which the other nodes know their state digest. The impostor reports a
    /// different digest.
    pub(super) index: u64,
}

impl Impostor {
    /// Serves with the node's certificate. Returns the bound address and a handle that stops the
    /// server.
    pub(super) async fn serve(
        self,
        harness: &Harness,
        node: u64,
        address: &str,
    ) -> (String, tokio::task::AbortHandle) {
        let listener = tokio::net::TcpListener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let config =
            peer_port_config(&node_ca(harness), &identity(&harness.node_identity(node))).unwrap();
        let connections =
            incoming(listener, watch::Sender::new(config).subscribe(), IncomingOptions::default());
        let server = Server::builder().add_service(PeerServiceServer::new(self));
        (address, tokio::spawn(server.serve_with_incoming(connections)).abort_handle())
    }
}

type Never<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

fn unavailable<T>() -> Result<Response<T>, Status> {
    Err(Status::unavailable("only the state is told here"))
}

#[tonic::async_trait]
impl PeerService for Impostor {
    type AppendStream = Never<pb::AppendResponse>;
    type ForwardStream = Never<pb::ForwardResponse>;

    async fn compare(
        &self,
        _: Request<pb::CompareRequest>,
    ) -> Result<Response<pb::CompareResponse>, Status> {
        let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis();
        let indexes = self.index.saturating_sub(50)..self.index + 50;
        Ok(Response::new(pb::CompareResponse {
            now_ms: u64::try_from(now).unwrap(),
            states: indexes
                .map(|index| pb::StateDigest { index, digest: Bytes::from_static(&[7; 32]) })
                .collect(),
            snapshot_turn: pb::SnapshotTurn::Unspecified.into(),
        }))
    }

    async fn hello(
        &self,
        _: Request<pb::HelloRequest>,
    ) -> Result<Response<pb::HelloResponse>, Status> {
        self.greeting.clone().map_or_else(unavailable, |greeting| Ok(Response::new(greeting)))
    }
    async fn append(
        &self,
        _: Request<Streaming<pb::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        unavailable()
    }
    async fn vote(
        &self,
        _: Request<pb::VoteRequest>,
    ) -> Result<Response<pb::VoteResponse>, Status> {
        unavailable()
    }
    async fn pre_vote(
        &self,
        _: Request<pb::VoteRequest>,
    ) -> Result<Response<pb::VoteResponse>, Status> {
        unavailable()
    }
    async fn install_snapshot(
        &self,
        _: Request<Streaming<pb::SnapshotChunk>>,
    ) -> Result<Response<pb::InstallSnapshotResponse>, Status> {
        unavailable()
    }
    async fn transfer_leader(
        &self,
        _: Request<pb::TransferLeaderRequest>,
    ) -> Result<Response<pb::TransferLeaderResponse>, Status> {
        unavailable()
    }
    async fn forward(
        &self,
        _: Request<Streaming<pb::ForwardRequest>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        unavailable()
    }
    async fn read_index(
        &self,
        _: Request<pb::ReadIndexRequest>,
    ) -> Result<Response<pb::ReadIndexResponse>, Status> {
        unavailable()
    }
    async fn status(
        &self,
        _: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        unavailable()
    }
    async fn membership(
        &self,
        _: Request<pb::MembershipRequest>,
    ) -> Result<Response<pb::MembershipResponse>, Status> {
        unavailable()
    }
    async fn survey(
        &self,
        _: Request<pb::SurveyRequest>,
    ) -> Result<Response<pb::SurveyResponse>, Status> {
        unavailable()
    }

    async fn resume(
        &self,
        _: Request<pb::ResumeRequest>,
    ) -> Result<Response<pb::ResumeResponse>, Status> {
        unavailable()
    }

    async fn freeze(
        &self,
        _: Request<pb::FreezeRequest>,
    ) -> Result<Response<pb::FreezeResponse>, Status> {
        unavailable()
    }
}
