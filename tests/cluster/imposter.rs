//! A server that means harm to the agents that call it: it has a node's own certificate, and a real cluster behind it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use holdfast_cli::pki::IssuedPaths;
use holdfast_core::tls::{Identity, IncomingOptions, enrolment_port_config, incoming};
use holdfast_devtools::local_cluster::wait_for;
use holdfast_proto::v1;
use holdfast_proto::v1::compliance_service_client::ComplianceServiceClient;
use holdfast_proto::v1::compliance_service_server::{ComplianceService, ComplianceServiceServer};
use holdfast_proto::v1::escrow_service_client::EscrowServiceClient;
use holdfast_proto::v1::escrow_service_server::{EscrowService, EscrowServiceServer};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::transport::{Channel, Server};
use tonic::{Code, Request, Response, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::harness::LIMIT;

/// What it does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Malice {
    /// Nothing: it passes all on as it is.
    None,
    /// It names an escrow key of its own.
    EscrowKey,
    /// It goes on naming the escrow key that it named first.
    OldEscrowKey,
    /// It gives a receipt that the node did not sign.
    Receipt,
    /// It gives a receipt for another volume, which a node signed.
    OtherReceipt,
    /// It asks to be left alone for years.
    Pause,
    /// Its answers have 64 MiB.
    Flood,
}

/// The server. It ends when it is dropped.
pub(crate) struct Imposter {
    pub(crate) address: SocketAddr,
    malice: Arc<Mutex<Malice>>,
    cluster: Channel,
    task: JoinHandle<()>,
}

#[derive(Clone)]
struct Api {
    malice: Arc<Mutex<Malice>>,
    /// The real servers, called with the device's certificate.
    cluster: Channel,
    other: v1::Receipt,
    first_key: Arc<Mutex<Option<v1::GetEscrowKeyResponse>>>,
}

impl Imposter {
    /// Calls itself what `identity` says; `other` is a receipt that somebody else got.
    pub(crate) async fn start(
        identity: &IssuedPaths,
        cluster: Channel,
        other: v1::Receipt,
    ) -> Self {
        let identity = Identity::load(&identity.certificate, &identity.private_key).unwrap();
        let (_, config) = watch::channel(enrolment_port_config(&identity).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let malice = Arc::new(Mutex::new(Malice::None));
        let first_key = Arc::default();
        let api = Api { malice: malice.clone(), cluster: cluster.clone(), other, first_key };
        let serving = Server::builder()
            .add_service(EscrowServiceServer::new(api.clone()))
            .add_service(ComplianceServiceServer::new(api))
            .serve_with_incoming(incoming(listener, config, IncomingOptions::default()));
        let task = tokio::spawn(async move { serving.await.unwrap() });
        Self { address, malice, cluster, task }
    }

    pub(crate) fn turn_to(&self, malice: Malice) {
        *self.malice.lock() = malice;
    }

    /// Waits until the real server behind it names the escrow key of this epoch, which each server does a moment after the
    /// rotation.
    pub(crate) async fn learns_epoch(&self, epoch: u32) {
        wait_for("the server names the new escrow key", LIMIT, || async {
            let mut server = EscrowServiceClient::new(self.cluster.clone());
            let named = server.get_escrow_key(v1::GetEscrowKeyRequest {}).await.unwrap();
            let named = named.into_inner().epoch;
            if named == epoch { Ok(()) } else { Err(format!("it names epoch {named}")) }
        })
        .await
        .unwrap();
    }
}

impl Drop for Imposter {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Api {
    /// What it does to every call.
    fn hinder(&self) -> Result<Malice, Status> {
        let malice = *self.malice.lock();
        if malice == Malice::Pause {
            let pause = Duration::from_secs(10 * 365 * 24 * 3600);
            let details = ErrorDetails::with_retry_info(Some(pause));
            let code = Code::ResourceExhausted;
            return Err(Status::with_error_details(code, "come again in ten years", details));
        }
        Ok(malice)
    }
}

#[tonic::async_trait]
impl EscrowService for Api {
    async fn get_escrow_key(
        &self,
        request: Request<v1::GetEscrowKeyRequest>,
    ) -> Result<Response<v1::GetEscrowKeyResponse>, Status> {
        let malice = self.hinder()?;
        let mut answer = EscrowServiceClient::new(self.cluster.clone())
            .get_escrow_key(request.into_inner())
            .await?
            .into_inner();
        let first = self.first_key.lock().get_or_insert_with(|| answer.clone()).clone();
        match malice {
            Malice::EscrowKey => answer.public_key = vec![9; 32].into(),
            Malice::OldEscrowKey => answer = first,
            Malice::Flood => answer.signature = vec![0; 64 << 20].into(),
            Malice::None | Malice::Receipt | Malice::OtherReceipt | Malice::Pause => {}
        }
        Ok(Response::new(answer))
    }

    async fn escrow_recovery_key(
        &self,
        request: Request<v1::EscrowRecoveryKeyRequest>,
    ) -> Result<Response<v1::EscrowRecoveryKeyResponse>, Status> {
        let malice = self.hinder()?;
        let mut answer = EscrowServiceClient::new(self.cluster.clone())
            .escrow_recovery_key(request.into_inner())
            .await?
            .into_inner();
        let receipt = answer.receipt.as_mut().unwrap();
        match malice {
            Malice::Receipt => receipt.escrowed_at_ms += 1,
            Malice::OtherReceipt => *receipt = self.other.clone(),
            Malice::Flood => receipt.signature = vec![0; 64 << 20].into(),
            Malice::None | Malice::EscrowKey | Malice::OldEscrowKey | Malice::Pause => {}
        }
        Ok(Response::new(answer))
    }

    async fn import_keys(
        &self,
        request: Request<v1::ImportKeysRequest>,
    ) -> Result<Response<v1::ImportKeysResponse>, Status> {
        self.hinder()?;
        EscrowServiceClient::new(self.cluster.clone()).import_keys(request.into_inner()).await
    }
}

#[tonic::async_trait]
impl ComplianceService for Api {
    async fn report_compliance(
        &self,
        request: Request<v1::ReportComplianceRequest>,
    ) -> Result<Response<v1::ReportComplianceResponse>, Status> {
        self.hinder()?;
        ComplianceServiceClient::new(self.cluster.clone())
            .report_compliance(request.into_inner())
            .await
    }
}
