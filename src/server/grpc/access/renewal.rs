//! Renewal keys: for users on the client port, and for other servers on the peer port
//! (`holdfast.peer.v1.RenewalService`).

use std::sync::Arc;

use bytes::Bytes;
use holdfast_auth::{Authorities, Caller, IdentityError, Permit, identify};
use holdfast_core::crypto::{CertificateError, Renewals, not_after};
use holdfast_core::domain::RequestId;
use holdfast_core::tls::PeerCertificates;
use holdfast_proto::peer::v1 as pb;
use holdfast_proto::peer::v1::renewal_service_server::{RenewalService, RenewalServiceServer};
use holdfast_proto::v1;
use holdfast_service::{Context, ServiceError};
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use crate::grpc::api::Api;
use crate::grpc::authorizer::parser;
use crate::grpc::{decode, status};

parser!(v1::GetRenewalKeyRequest, RequestId, |request| Ok(decode::request_id(
    &request.request_id
)?));

impl Api {
    pub(in crate::grpc) async fn get_renewal_key(
        &self,
        permit: Permit,
        id: RequestId,
    ) -> Result<v1::GetRenewalKeyResponse, ServiceError> {
        let renewals = Arc::clone(&self.renewals.borrow());
        let key = self.context.operator_renewal_key(&permit, id, renewals.secrets.as_ref()).await?;

        let period = key.period.0;
        let key = Bytes::copy_from_slice(&key.bytes);
        Ok(v1::GetRenewalKeyResponse { period, key })
    }
}

/// The gRPC service on the peer port that gives other members their renewal keys.
pub struct RenewalApi {
    context: Arc<Context>,
    authorities: Arc<Authorities>,
    renewals: watch::Receiver<Arc<Renewals>>,
}

impl RenewalApi {
    /// Creates the service for a tonic server. Callers are authenticated against `authorities`.
    pub fn server(
        context: Arc<Context>,
        authorities: Arc<Authorities>,
        renewals: watch::Receiver<Arc<Renewals>>,
    ) -> RenewalServiceServer<Self> {
        RenewalServiceServer::new(Self { context, authorities, renewals })
    }

    /// Identifies the caller. An expired certificate is accepted: it is verified as of the end of
    /// its validity period.
    fn identify_caller<T>(&self, request: &Request<T>) -> Result<Caller, IdentityError> {
        let peer =
            request.extensions().get::<PeerCertificates>().ok_or(CertificateError::Missing)?;
        let end = not_after(peer.chain().first().ok_or(CertificateError::Missing)?)?;
        identify(peer, &self.authorities, self.context.cluster(), self.context.now().min(end))
    }

    fn report_error(&self, error: &ServiceError) -> Status {
        status::report(&self.context, error)
    }
}

#[tonic::async_trait]
impl RenewalService for RenewalApi {
    async fn get_renewal_key(
        &self,
        request: Request<pb::GetRenewalKeyRequest>,
    ) -> Result<Response<pb::GetRenewalKeyResponse>, Status> {
        let caller =
            self.identify_caller(&request).map_err(|error| self.report_error(&error.into()))?;

        let renewals = Arc::clone(&self.renewals.borrow());
        let key = self
            .context
            .node_renewal_key(&caller, renewals.secrets.as_ref())
            .await
            .map_err(|error| self.report_error(&error))?;

        let period = key.period.0;
        let key = Bytes::copy_from_slice(&key.bytes);
        Ok(Response::new(pb::GetRenewalKeyResponse { period, key }))
    }
}
