//! How many connections a client has, counted where they arrive.
#![allow(clippy::unwrap_used, reason = "a test that can't go on has failed")]

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use holdfast_core::crypto::Secret;
use holdfast_core::crypto::testing::{Order, TestCa};
use holdfast_core::tls::{
    Identity, IncomingOptions, client_config, enrolment_port_config, incoming,
};
use holdfast_proto::v1;
use holdfast_proto::v1::escrow_service_client::EscrowServiceClient;
use holdfast_proto::v1::escrow_service_server::{EscrowService, EscrowServiceServer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::transport::Server;
use tonic::{Request, Response};

use super::*;
use crate::call::{Patience, Pool};

const PATIENCE: Patience =
    Patience { deadline: Duration::from_secs(15), attempt: Duration::from_secs(1) };

/// A server, by what it does with a call.
#[derive(Clone, Copy)]
enum Api {
    Answers,
    SendsOn,
    SaysNothing,
}

#[tonic::async_trait]
impl EscrowService for Api {
    async fn get_escrow_key(
        &self,
        _request: Request<v1::GetEscrowKeyRequest>,
    ) -> Result<Response<v1::GetEscrowKeyResponse>, Status> {
        match self {
            Self::Answers => Ok(Response::new(v1::GetEscrowKeyResponse::default())),
            Self::SendsOn => Err(Status::unavailable("ask another one")),
            Self::SaysNothing => std::future::pending().await,
        }
    }

    async fn escrow_recovery_key(
        &self,
        _request: Request<v1::EscrowRecoveryKeyRequest>,
    ) -> Result<Response<v1::EscrowRecoveryKeyResponse>, Status> {
        Err(Status::unimplemented("nobody asks for it"))
    }

    async fn import_keys(
        &self,
        _request: Request<v1::ImportKeysRequest>,
    ) -> Result<Response<v1::ImportKeysResponse>, Status> {
        Err(Status::unimplemented("nobody asks for it"))
    }
}

/// The way to a server, which knows how many connections are on it. It ends when it is dropped.
struct Door {
    port: u16,
    open: Arc<AtomicUsize>,
    accepted: Arc<AtomicUsize>,
    _tasks: JoinSet<()>,
}

impl Door {
    async fn of(ca: &TestCa, api: Api) -> Self {
        let made = ca.make(&Order::node(1));
        let identity = Identity::new(vec![made.certificate], Secret::new(made.private_key));
        let (_, config) = watch::channel(enrolment_port_config(&identity.unwrap()).unwrap());
        let bind = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (server, door) = (bind().await, bind().await);
        let (behind, port) = (server.local_addr().unwrap(), door.local_addr().unwrap().port());
        let serving = Server::builder()
            .add_service(EscrowServiceServer::new(api))
            .serve_with_incoming(incoming(server, config, IncomingOptions::default()));
        let mut tasks = JoinSet::new();
        tasks.spawn(async move { serving.await.unwrap() });
        let (open, accepted) = (Arc::<AtomicUsize>::default(), Arc::<AtomicUsize>::default());
        let (count, all) = (Arc::clone(&open), Arc::clone(&accepted));
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((mut near, _)) = door.accept().await {
                let mut far = TcpStream::connect(behind).await.unwrap();
                let count = Arc::clone(&count);
                count.fetch_add(1, Ordering::Relaxed);
                all.fetch_add(1, Ordering::Relaxed);
                connections.spawn(async move {
                    // However it ends, it has ended.
                    drop(tokio::io::copy_bidirectional(&mut near, &mut far).await);
                    count.fetch_sub(1, Ordering::Relaxed);
                });
            }
        });
        Self { port, open, accepted, _tasks: tasks }
    }

    /// How many connections there have been.
    fn accepted(&self) -> usize {
        self.accepted.load(Ordering::Relaxed)
    }

    async fn has(&self, connections: usize) {
        let reached = async {
            while self.open.load(Ordering::Relaxed) != connections {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        let reached = tokio::time::timeout(Duration::from_secs(10), reached).await;
        assert!(
            reached.is_ok(),
            "{} connections, not {connections}",
            self.open.load(Ordering::Relaxed)
        );
    }
}

#[tokio::test]
async fn whoever_goes_on_to_the_next_server_leaves_the_one_before() {
    let ca = TestCa::new("node");
    let tls = client_config(&ca.authority(), None).unwrap();
    for first in [Api::SendsOn, Api::SaysNothing] {
        let doors = [Door::of(&ca, first).await, Door::of(&ca, Api::Answers).await];
        let address = |door: &Door| format!("127.0.0.1:{}", door.port).parse().unwrap();
        let endpoints = doors.iter().map(|door| Endpoint::new(address(door), Arc::clone(&tls)));
        let pool = Pool::new(endpoints.collect::<Result<_, _>>().unwrap(), None);
        let attempt = |channel, request| async move {
            EscrowServiceClient::new(channel).get_escrow_key(request).await
        };
        for _ in 0..2 {
            pool.call(PATIENCE, &v1::GetEscrowKeyRequest {}, true, attempt).await.unwrap();
            doors[0].has(0).await;
            doors[1].has(1).await;
        }
        assert_eq!(doors.each_ref().map(Door::accepted), [1, 1], "a second call shares it");
        drop(pool);
        doors[1].has(0).await;
    }
}
