//! The services of the client port, as each of their modules sees them.

use std::sync::Arc;

use super::gate::Gate;
use crate::service::{
    AuditService, BackupService, ClusterService, Context, EnrolmentService, EscrowService,
    OperatorService, RecoveryService, ReportService,
};

/// All services of the client port: each of its modules serves one.
pub(super) struct Api {
    pub(super) gate: Arc<Gate>,
    pub(super) context: Arc<Context>,
    pub(super) escrow: EscrowService,
    pub(super) recovery: RecoveryService,
    pub(super) audit: AuditService,
    pub(super) backup: Arc<BackupService>,
    pub(super) enrolment: EnrolmentService,
    pub(super) operator: OperatorService,
    pub(super) cluster: ClusterService,
    pub(super) reports: Arc<ReportService>,
}

/// Serves a service, an RPC a line: `METHOD(REQUEST) -> RESPONSE: OPERATION;` proposes what the request asks for, and answers whether
/// that changed something. With `=> USE` that method of [`Api`] answers.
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

        /// Reads bytes as each request that the service takes. True if one was valid.
        #[cfg(any(test, feature = "testing"))]
        pub fn fuzz(bytes: &[u8]) -> bool {
            [$($crate::grpc::gate::is_valid::<v1::$request>(bytes)),+].contains(&true)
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
