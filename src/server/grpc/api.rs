//! The shared state of the client port's gRPC services, and the macro that implements them.

use std::sync::Arc;

use holdfast_auth::Authorities;
use holdfast_core::crypto::Renewals;
use tokio::sync::watch;

use super::authorizer::RequestAuthorizer;
use holdfast_service::{
    AuditService, BackupService, ClusterService, Context, EnrolmentService, EscrowService,
    OperatorService, RecoveryService, ReportService,
};

/// The dependencies of all services on the client port. Each sibling module implements one gRPC
/// service for this type.
pub(super) struct Api {
    pub(super) gate: Arc<RequestAuthorizer>,
    pub(super) context: Arc<Context>,
    pub(super) sealing: Arc<holdfast_service::Sealing>,
    /// The server's own files, which the paths among the settings must avoid.
    pub(super) reserved_paths: crate::config::ReservedPaths,
    /// The trusted CAs, whose expiry the cluster status reports.
    pub(super) authorities: Arc<Authorities>,
    /// The secrets from which this node derives the users' renewal keys.
    pub(super) renewals: watch::Receiver<Arc<Renewals>>,
    pub(super) escrow: EscrowService,
    pub(super) recovery: RecoveryService,
    pub(super) audit: AuditService,
    pub(super) backup: Arc<BackupService>,
    pub(super) enrolment: EnrolmentService,
    pub(super) operator: OperatorService,
    pub(super) cluster: ClusterService,
    pub(super) reports: Arc<ReportService>,
    pub(super) public_addresses: Vec<String>,
}

/// Implements a gRPC service, with one line per RPC.
///
/// `METHOD(REQUEST) -> RESPONSE: OPERATION;` proposes the requested command and responds with
/// whether it changed anything. With `=> USE`, the named method of [`Api`] handles the request
/// instead.
macro_rules! serve {
    ($module:ident::$service:ident {
        $($method:ident($request:ident) -> $response:ident: $operation:ident $(=> $use:ident)?;)+
    }) => {
        #[tonic::async_trait]
        impl v1::$module::$service for $crate::grpc::api::Api {
            $(async fn $method(
                &self,
                request: tonic::Request<v1::$request>,
            ) -> Result<tonic::Response<v1::$response>, tonic::Status> {
                let operation = holdfast_auth::Operation::$operation;
                $crate::grpc::api::serve!(@ self, request, operation, $response $(, $use)?)
            })+
        }

        /// Decodes the bytes as each request type of the service. Returns true if any is valid.
        #[cfg(any(test, feature = "testing"))]
        pub(crate) fn fuzz(bytes: &[u8]) -> bool {
            [$($crate::grpc::authorizer::is_valid::<v1::$request>(bytes)),+].contains(&true)
        }
    };
    (@ $self:ident, $request:ident, $operation:ident, $response:ident) => {{
        let done = $self.gate.change($request, $operation).await?;
        let position = Some($crate::grpc::encode::position(done.position));
        Ok(tonic::Response::new(v1::$response { changed: done.changed, position }))
    }};
    (@ $self:ident, $request:ident, $operation:ident, $response:ident, $use:ident) => {
        $self.gate.call($request, $operation, |permit, wanted| $self.$use(permit, wanted)).await
    };
}
pub(super) use serve;
