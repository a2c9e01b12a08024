//! Builds the routes for the client port's services, with their message size limits.

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_auth::Authorities;
use holdfast_core::crypto::{NodeSigner, Renewals};
use holdfast_core::domain::limits::MAX_MESSAGE_BYTES;
use prost::Message as _;
use prost_types::FileDescriptorSet;
use tokio::sync::watch;
use tonic::service::Routes;

use super::access::login::LoginServices;
use super::api::Api;
use super::authorizer::RequestAuthorizer;
use super::dispatch::{self, Handler};
use crate::config::ReservedPaths;
use holdfast_service::{
    AuditService, BackupService, ClusterService, Context, EnrolmentService, EscrowService,
    KeyDisclosureService, NetworkUnlockService, ReportService, RootKeyService, Sealing,
};

/// The protobuf package of the public API.
const PUBLIC_PACKAGE: &str = "holdfast.v1";

/// The handlers of all services that require credentials.
const HANDLERS: &[&[Handler<Api>]] = &[
    super::access::admin::HANDLERS,
    super::audit::HANDLERS,
    super::cluster::backup::HANDLERS,
    super::cluster::restore::HANDLERS,
    super::controls::change::HANDLERS,
    super::cluster::HANDLERS,
    super::compliance::HANDLERS,
    super::devices::HANDLERS,
    super::controls::HANDLERS,
    super::enrolment::HANDLERS,
    super::retention::erasure::HANDLERS,
    super::escrow::HANDLERS,
    super::access::login::HANDLERS,
    super::network_unlock::HANDLERS,
    super::keyring::root_key::HANDLERS,
    super::access::people::HANDLERS,
    super::compliance::policy::HANDLERS,
    super::recovery::HANDLERS,
    super::compliance::report::HANDLERS,
    super::cluster::settings::HANDLERS,
];

/// The dependencies of the gRPC services.
pub struct Services {
    /// The shared context: Raft, the clock and deadlines.
    pub context: Arc<Context>,
    /// This node's seal state, including its unlocked keyring.
    pub sealing: Arc<Sealing>,
    /// A watch on this node's current key for signing receipts and checkpoints.
    pub signer: watch::Receiver<Arc<NodeSigner>>,
    /// A watch on the renewal blocks of this node's key file.
    pub renewals: watch::Receiver<Arc<Renewals>>,
    /// The trusted CAs for each kind of caller.
    pub authorities: Arc<Authorities>,
    /// The report service, which holds the table of all devices.
    pub reports: Arc<ReportService>,
    /// The server's own files, which the paths among the settings must avoid.
    pub reserved_paths: ReservedPaths,
    /// The addresses for set-up files. If there are none, those of the members are used.
    pub public_addresses: Vec<String>,
    /// The portal and the directory, for login links and the end of a login pause.
    pub logins: LoginServices,
    /// The services that run because of the settings, such as the scheduler of the backups.
    pub running: Arc<crate::running::RunningServices>,
    /// The runner of connection tests; `None` in the simulation, which has no real network.
    pub tester: Option<crate::connection_test::ConnectionTester>,
}

/// Builds the tonic routes for the public gRPC API on the client port, with message size limits.
pub fn routes(services: Services) -> Routes {
    let Services {
        context,
        sealing,
        signer,
        renewals,
        authorities,
        reports,
        reserved_paths,
        public_addresses,
        logins,
        running,
        tester,
    } = services;

    let clone_context = || Arc::clone(&context);
    let clone_sealing = || Arc::clone(&sealing);
    let node_ca = authorities.node();
    let trusted = Authorities::clone(&authorities);

    let api = Api {
        authorities: Arc::clone(&authorities),
        renewals,
        authorizer: RequestAuthorizer::new(clone_context(), authorities),
        context: clone_context(),
        sealing: clone_sealing(),
        reserved_paths,
        escrow: EscrowService::new(clone_context(), clone_sealing(), signer.clone()),
        recovery: KeyDisclosureService::new(clone_context(), clone_sealing()),
        network_unlock: NetworkUnlockService::new(clone_context(), clone_sealing()),
        audit: AuditService::new(clone_context(), signer),
        backup: Arc::new(BackupService::new(clone_context(), clone_sealing())),
        enrolment: EnrolmentService::new(clone_context(), clone_sealing()),
        root_key: RootKeyService::new(clone_context(), clone_sealing(), trusted),
        cluster: ClusterService::new(clone_context(), clone_sealing(), node_ca),
        reports,
        public_addresses,
        logins,
        running,
        tester,
    };

    dispatch::routes(api, &context, HANDLERS, MAX_MESSAGE_BYTES)
}

/// Returns the protobuf file descriptors of the public API, without those of peer calls and stored
/// messages.
pub fn public_descriptors() -> Result<FileDescriptorSet, prost::DecodeError> {
    let mut descriptors = FileDescriptorSet::decode(holdfast_proto::DESCRIPTORS)?;
    descriptors.file.retain(|file| {
        let package = file.package();
        package == PUBLIC_PACKAGE || package.starts_with("google.")
    });
    Ok(descriptors)
}

/// Returns all methods of the public API as `package.Service/Method`.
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
