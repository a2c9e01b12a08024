//! Tests the number of connections that a client holds, counted on the server side.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use holdfast_core::crypto::Secret;
use holdfast_core::crypto::testing::{CertificateSpec, TestCa};
use holdfast_core::testing::time::{WAIT_TIMEOUT, skip};
use holdfast_core::tls::{
    Identity, IncomingOptions, anonymous_port_config, client_config, incoming,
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
use crate::call::{CallTimeouts, Pool};

const TIMEOUTS: CallTimeouts =
    CallTimeouts { deadline: WAIT_TIMEOUT.saturating_mul(2), attempt: WAIT_TIMEOUT };

/// A fake server's behaviour for every call.
#[derive(Clone, Copy)]
enum Api {
    Responds,
    Unavailable,
    Hangs,
}

#[tonic::async_trait]
impl EscrowService for Api {
    async fn get_escrow_key(
        &self,
        _request: Request<v1::GetEscrowKeyRequest>,
    ) -> Result<Response<v1::GetEscrowKeyResponse>, Status> {
        match self {
            Self::Responds => Ok(Response::new(v1::GetEscrowKeyResponse::default())),
            Self::Unavailable => Err(Status::unavailable("ask another one")),
            Self::Hangs => {
                // The timeout cancels this call, which must not leave the clock paused.
                tokio::spawn(skip(TIMEOUTS.attempt));
                std::future::pending().await
            }
        }
    }

    async fn escrow_recovery_key(
        &self,
        _request: Request<v1::EscrowRecoveryKeyRequest>,
    ) -> Result<Response<v1::EscrowRecoveryKeyResponse>, Status> {
        Err(Status::unimplemented("nobody asks for it"))
    }

    async fn list_missing_imports(
        &self,
        _request: Request<v1::ListMissingImportsRequest>,
    ) -> Result<Response<v1::ListMissingImportsResponse>, Status> {
        Err(Status::unimplemented("nobody asks for it"))
    }

    async fn import_keys(
        &self,
        _request: Request<v1::ImportKeysRequest>,
    ) -> Result<Response<v1::ImportKeysResponse>, Status> {
        Err(Status::unimplemented("nobody asks for it"))
    }
}

/// A TCP proxy in front of a server that counts connections. It stops when dropped.
struct CountingProxy {
    port: u16,
    open: Arc<AtomicUsize>,
    accepted: Arc<AtomicUsize>,
    _tasks: JoinSet<()>,
}

impl CountingProxy {
    async fn start(ca: &TestCa, api: Api) -> Self {
        let made = ca.issue(&CertificateSpec::node(1));
        let identity = Identity::new(vec![made.certificate], Secret::new(made.private_key));
        let (_, config) = watch::channel(anonymous_port_config(&identity.unwrap()).unwrap());
        let bind = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (server, proxy) = (bind().await, bind().await);
        let (behind, port) = (server.local_addr().unwrap(), proxy.local_addr().unwrap().port());
        let serving = Server::builder()
            .add_service(EscrowServiceServer::new(api))
            .serve_with_incoming(incoming(server, config, IncomingOptions::default()));
        let mut tasks = JoinSet::new();
        tasks.spawn(async move { serving.await.unwrap() });
        let (open, accepted) = (Arc::<AtomicUsize>::default(), Arc::<AtomicUsize>::default());
        let (count, all) = (Arc::clone(&open), Arc::clone(&accepted));
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((mut near, _)) = proxy.accept().await {
                let mut far = TcpStream::connect(behind).await.unwrap();
                let count = Arc::clone(&count);
                count.fetch_add(1, Ordering::Relaxed);
                all.fetch_add(1, Ordering::Relaxed);
                connections.spawn(async move {
                    // It does not matter how the connection ended.
                    drop(tokio::io::copy_bidirectional(&mut near, &mut far).await);
                    count.fetch_sub(1, Ordering::Relaxed);
                });
            }
        });
        Self { port, open, accepted, _tasks: tasks }
    }

    /// Returns the total number of connections accepted.
    fn accepted(&self) -> usize {
        self.accepted.load(Ordering::Relaxed)
    }

    async fn wait_for_open(&self, connections: usize) {
        let reached = async {
            while self.open.load(Ordering::Relaxed) != connections {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        let reached = tokio::time::timeout(WAIT_TIMEOUT, reached).await;
        assert!(
            reached.is_ok(),
            "{} connections, not {connections}",
            self.open.load(Ordering::Relaxed)
        );
    }
}

#[tokio::test]
async fn failover_closes_the_connection_to_the_previous_server() {
    let ca = TestCa::new("node");
    let tls = client_config(&ca.authority(), None).unwrap();
    for first in [Api::Unavailable, Api::Hangs] {
        let proxies = [
            CountingProxy::start(&ca, first).await,
            CountingProxy::start(&ca, Api::Responds).await,
        ];
        let address = |proxy: &CountingProxy| format!("127.0.0.1:{}", proxy.port).parse().unwrap();
        let endpoints = proxies.iter().map(|proxy| Endpoint::new(address(proxy), Arc::clone(&tls)));
        let pool = Pool::new(endpoints.collect::<Result<_, _>>().unwrap(), None);
        let attempt = |channel, request| async move {
            EscrowServiceClient::new(channel).get_escrow_key(request).await
        };
        for _ in 0..2 {
            pool.call(TIMEOUTS, &v1::GetEscrowKeyRequest {}, true, attempt).await.unwrap();
            proxies[0].wait_for_open(0).await;
            proxies[1].wait_for_open(1).await;
        }
        assert_eq!(
            proxies.each_ref().map(CountingProxy::accepted),
            [1, 1],
            "a second call shares it"
        );
        drop(pool);
        proxies[1].wait_for_open(0).await;
    }
}
