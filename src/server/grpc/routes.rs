//! All services of the client port, with their limits.

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_auth::Authorities;
use holdfast_core::crypto::NodeSigner;
use holdfast_core::domain::limits::MESSAGE_BYTES;
use holdfast_proto::v1::admin_service_server::AdminServiceServer;
use holdfast_proto::v1::audit_service_server::AuditServiceServer;
use holdfast_proto::v1::backup_service_server::BackupServiceServer;
use holdfast_proto::v1::certificate_service_server::CertificateServiceServer;
use holdfast_proto::v1::change_service_server::ChangeServiceServer;
use holdfast_proto::v1::cluster_service_server::ClusterServiceServer;
use holdfast_proto::v1::compliance_service_server::ComplianceServiceServer;
use holdfast_proto::v1::disclosure_service_server::DisclosureServiceServer;
use holdfast_proto::v1::enrolment_service_server::EnrolmentServiceServer;
use holdfast_proto::v1::escrow_service_server::EscrowServiceServer;
use holdfast_proto::v1::operator_service_server::OperatorServiceServer;
use holdfast_proto::v1::policy_service_server::PolicyServiceServer;
use holdfast_proto::v1::recovery_service_server::RecoveryServiceServer;
use holdfast_proto::v1::report_service_server::ReportServiceServer;
use prost::Message as _;
use prost_types::FileDescriptorSet;
use tokio::sync::watch;
use tonic::service::Routes;

use super::api::Api;
use super::enrolment::EnrolmentApi;
use super::gate::Gate;
use crate::service::{
    AuditService, BackupService, ClusterService, Context, EnrolmentService, EscrowService,
    OperatorService, RecoveryService, ReportService, Sealing,
};

/// Largest message that the enrolment port takes: whoever sends it is nobody yet.
const ENROLMENT_BYTES: usize = 16 * 1024;
/// Package of the services that everyone may know.
const PUBLIC_PACKAGE: &str = "holdfast.v1";

/// What the services are made of.
pub struct Services {
    /// Consensus, clock, deadlines.
    pub context: Arc<Context>,
    /// The keyring of this node.
    pub sealing: Arc<Sealing>,
    /// Signs receipts and checkpoints, the newest one.
    pub signer: watch::Receiver<Arc<NodeSigner>>,
    /// Who may vouch for whom.
    pub authorities: Arc<Authorities>,
    /// The table of all devices.
    pub reports: Arc<ReportService>,
}

/// The services of the public API.
pub fn routes(services: Services) -> Routes {
    let Services { context, sealing, signer, authorities, reports } = services;
    let (shared, keys) = (|| Arc::clone(&context), || Arc::clone(&sealing));
    let (node_ca, trusted) = (authorities.node(), Authorities::clone(&authorities));
    let api = Arc::new(Api {
        gate: Arc::new(Gate::new(shared(), authorities)),
        context: shared(),
        escrow: EscrowService::new(shared(), keys(), signer.clone()),
        recovery: RecoveryService::new(shared(), keys()),
        audit: AuditService::new(shared(), signer.clone()),
        backup: Arc::new(BackupService::new(shared(), signer)),
        enrolment: EnrolmentService::new(shared(), keys()),
        operator: OperatorService::new(shared(), keys(), trusted),
        cluster: ClusterService::new(shared(), keys(), node_ca),
        reports,
    });
    macro_rules! serve {
        ($($server:ident),+) => {
            Routes::default()$(.add_service(
                $server::from_arc(Arc::clone(&api))
                    .max_decoding_message_size(MESSAGE_BYTES)
                    .max_encoding_message_size(MESSAGE_BYTES),
            ))+
        };
    }
    serve!(
        EscrowServiceServer,
        ComplianceServiceServer,
        PolicyServiceServer,
        RecoveryServiceServer,
        AuditServiceServer,
        BackupServiceServer,
        AdminServiceServer,
        CertificateServiceServer,
        ClusterServiceServer,
        OperatorServiceServer,
        DisclosureServiceServer,
        ChangeServiceServer,
        ReportServiceServer
    )
}

/// The one service of the enrolment port.
pub fn enrolment_routes(
    context: Arc<Context>,
    sealing: Arc<Sealing>,
    authorities: Arc<Authorities>,
) -> Routes {
    let gate = Gate::new(Arc::clone(&context), authorities);
    let service = EnrolmentService::new(context, sealing);
    let enrolment = EnrolmentServiceServer::new(EnrolmentApi { gate, service })
        .max_decoding_message_size(ENROLMENT_BYTES)
        .max_encoding_message_size(MESSAGE_BYTES);
    Routes::new(enrolment)
}

/// The descriptors of the public API, without those of node-to-node calls and of stored messages.
///
/// # Errors
/// Never expected; if the descriptors that are compiled in are damaged.
pub fn public_descriptors() -> Result<FileDescriptorSet, prost::DecodeError> {
    let mut all = FileDescriptorSet::decode(holdfast_proto::DESCRIPTORS)?;
    all.file.retain(|file| {
        let package = file.package();
        package == PUBLIC_PACKAGE || package.starts_with("google.")
    });
    Ok(all)
}

/// All methods of the public API as `package.Service/Method`.
pub fn method_names(descriptors: &FileDescriptorSet) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for file in &descriptors.file {
        for service in &file.service {
            for method in &service.method {
                names.insert(format!("{}.{}/{}", file.package(), service.name(), method.name()));
            }
        }
    }
    names
}
