//! A malicious server that attacks the agents that call it. It has a genuine node certificate, and
//! forwards calls to a real cluster.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use holdfast_cli::pki::IssuedPaths;
use holdfast_core::tls::{Identity, IncomingOptions, anonymous_port_config, incoming};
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

use crate::support::harness::WAIT_TIMEOUT;

/// The attack that the malicious server performs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Attack {
    /// No attack: forwards everything unchanged.
    None,
    /// Returns an escrow key of its own.
    EscrowKey,
    /// Keeps returning the first escrow key that it returned.
    OldEscrowKey,
    /// Returns a receipt that the node did not sign.
    Receipt,
    /// Returns a validly signed receipt for another volume.
    OtherReceipt,
    /// Asks the agent to retry only after several years.
    Pause,
    /// Returns responses of 64 MiB.
    Flood,
}

/// The malicious server. It stops when it is dropped.
pub(crate) struct Imposter {
    pub(crate) address: SocketAddr,
    attack: Arc<Mutex<Attack>>,
    cluster: Channel,
    task: JoinHandle<()>,
}

#[derive(Clone)]
struct Api {
    attack: Arc<Mutex<Attack>>,
    /// Channel to the real servers, authenticated with the device's certificate.
    cluster: Channel,
    other: v1::Receipt,
    first_key: Arc<Mutex<Option<v1::GetEscrowKeyResponse>>>,
}

impl Imposter {
    /// Starts the server with the certificate `identity`. `other` is a receipt that was issued to
    /// another device.
    pub(crate) async fn start(
        identity: &IssuedPaths,
        cluster: Channel,
        other: v1::Receipt,
    ) -> Self {
        let identity = Identity::load(&identity.certificate, &identity.private_key).unwrap();
        let (_, config) = watch::channel(anonymous_port_config(&identity).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let attack = Arc::new(Mutex::new(Attack::None));
        let first_key = Arc::default();
        let api = Api { attack: attack.clone(), cluster: cluster.clone(), other, first_key };
        let serving = Server::builder()
            .add_service(EscrowServiceServer::new(api.clone()))
            .add_service(ComplianceServiceServer::new(api))
            .serve_with_incoming(incoming(listener, config, IncomingOptions::default()));
        let task = tokio::spawn(async move { serving.await.unwrap() });
        Self { address, attack, cluster, task }
    }

    pub(crate) fn set_attack(&self, attack: Attack) {
        *self.attack.lock() = attack;
    }

    /// Waits until the real server behind this one returns the escrow key of `epoch`. Each server
    /// does so shortly after the rotation.
    pub(crate) async fn wait_for_epoch(&self, epoch: u32) {
        wait_for("the server names the new escrow key", WAIT_TIMEOUT, || async {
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
    /// Applies the attack that affects every call ([`Attack::Pause`]), or else returns the current
    /// attack.
    fn intercept(&self) -> Result<Attack, Status> {
        let attack = *self.attack.lock();
        if attack == Attack::Pause {
            let pause = Duration::from_secs(10 * 365 * 24 * 3600);
            let details = ErrorDetails::with_retry_info(Some(pause));
            let code = Code::ResourceExhausted;
            return Err(Status::with_error_details(code, "come again in ten years", details));
        }
        Ok(attack)
    }
}

#[tonic::async_trait]
impl EscrowService for Api {
    async fn get_escrow_key(
        &self,
        request: Request<v1::GetEscrowKeyRequest>,
    ) -> Result<Response<v1::GetEscrowKeyResponse>, Status> {
        let attack = self.intercept()?;
        let mut answer = EscrowServiceClient::new(self.cluster.clone())
            .get_escrow_key(request.into_inner())
            .await?
            .into_inner();
        let first = self.first_key.lock().get_or_insert_with(|| answer.clone()).clone();
        match attack {
            Attack::EscrowKey => answer.public_key = vec![9; 32].into(),
            Attack::OldEscrowKey => answer = first,
            Attack::Flood => answer.signature = vec![0; 64 << 20].into(),
            Attack::None | Attack::Receipt | Attack::OtherReceipt | Attack::Pause => {}
        }
        Ok(Response::new(answer))
    }

    async fn escrow_recovery_key(
        &self,
        request: Request<v1::EscrowRecoveryKeyRequest>,
    ) -> Result<Response<v1::EscrowRecoveryKeyResponse>, Status> {
        let attack = self.intercept()?;
        let mut answer = EscrowServiceClient::new(self.cluster.clone())
            .escrow_recovery_key(request.into_inner())
            .await?
            .into_inner();
        let receipt = answer.receipt.as_mut().unwrap();
        match attack {
            Attack::Receipt => receipt.escrowed_at_ms += 1,
            Attack::OtherReceipt => *receipt = self.other.clone(),
            Attack::Flood => receipt.signature = vec![0; 64 << 20].into(),
            Attack::None | Attack::EscrowKey | Attack::OldEscrowKey | Attack::Pause => {}
        }
        Ok(Response::new(answer))
    }

    async fn list_missing_imports(
        &self,
        _request: Request<v1::ListMissingImportsRequest>,
    ) -> Result<Response<v1::ListMissingImportsResponse>, Status> {
        Err(Status::unimplemented("nobody asks for it"))
    }

    async fn import_keys(
        &self,
        request: Request<v1::ImportKeysRequest>,
    ) -> Result<Response<v1::ImportKeysResponse>, Status> {
        self.intercept()?;
        EscrowServiceClient::new(self.cluster.clone()).import_keys(request.into_inner()).await
    }
}

#[tonic::async_trait]
impl ComplianceService for Api {
    async fn report_compliance(
        &self,
        request: Request<v1::ReportComplianceRequest>,
    ) -> Result<Response<v1::ReportComplianceResponse>, Status> {
        self.intercept()?;
        let mut cluster = ComplianceServiceClient::new(self.cluster.clone());
        let mut response = cluster.report_compliance(request.into_inner()).await?;
        // The device must not learn how to bypass this server.
        response.get_mut().server_addresses.clear();
        Ok(response)
    }

    async fn report_unlock_change(
        &self,
        request: Request<v1::ReportUnlockChangeRequest>,
    ) -> Result<Response<v1::ReportUnlockChangeResponse>, Status> {
        self.intercept()?;
        let mut cluster = ComplianceServiceClient::new(self.cluster.clone());
        cluster.report_unlock_change(request.into_inner()).await
    }

    async fn check_in(
        &self,
        request: Request<v1::CheckInRequest>,
    ) -> Result<Response<v1::CheckInResponse>, Status> {
        self.intercept()?;
        let mut cluster = ComplianceServiceClient::new(self.cluster.clone());
        let mut response = cluster.check_in(request.into_inner()).await?;
        if let Some(stored) = &mut response.get_mut().response {
            stored.server_addresses.clear();
        }
        Ok(response)
    }
}
