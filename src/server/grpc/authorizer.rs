//! The steps of every call, always in this order: authentication, authorisation, decoding and
//! execution. Access tokens have already been verified by an outer layer.

use std::sync::Arc;

use holdfast_auth::{Authorities, Caller, IdentityError, Operation, Permit, identify_cached};
use holdfast_core::crypto::CertificateError;
use holdfast_core::domain::{DeviceId, FieldError, ProtectorId, RequestId};
use holdfast_core::tls::PeerCertificates;
use holdfast_state::CommandBody;
use prost::Message;
use tonic::{Request, Response, Status};

use super::bearer::TokenCaller;
use super::status;
use holdfast_service::{Changed, Context, ServiceError};

/// A request message of the public API.
pub(super) trait ApiRequest: Message + Default {
    /// The decoded and validated form of the request.
    type DecodedRequest;

    /// Decodes and validates the request field by field.
    fn read(self) -> Result<Self::DecodedRequest, ServiceError>;

    /// Returns true if the request may be served from stale state, including stale grants.
    fn stale(&self) -> bool {
        false
    }

    /// Returns the device that the request names, for calls that agents may make only for their own
    /// device.
    fn device(&self) -> Result<Option<DeviceId>, FieldError> {
        Ok(None)
    }

    /// Returns the key that the request asks to decrypt, so that a refusal is audited against that
    /// key's device.
    fn key(&self) -> Option<ProtectorId> {
        None
    }
}

/// Implements [`ApiRequest`] for a request that does not allow stale reads and is not restricted to
/// the caller's own device.
macro_rules! ask {
    ($request:ty, $wanted:ty, |$name:ident| $read:expr) => {
        impl $crate::grpc::authorizer::ApiRequest for $request {
            type DecodedRequest = $wanted;

            fn read(self) -> Result<$wanted, holdfast_service::ServiceError> {
                let $name = self;
                $read
            }
        }
    };
}
pub(super) use ask;

/// The decoded form of a request that changes state: its request id and the command to propose.
pub(super) type ChangeRequest = (RequestId, CommandBody);

/// Authenticates and authorises requests. Callers are identified by their access token, or else by
/// the certificate of their connection.
pub(super) struct RequestAuthorizer {
    context: Arc<Context>,
    authorities: Arc<Authorities>,
}

impl RequestAuthorizer {
    pub(super) fn new(context: Arc<Context>, authorities: Arc<Authorities>) -> Self {
        Self { context, authorities }
    }

    /// Identifies the caller. A certificate is verified once per connection, but its validity
    /// period is checked on every call.
    fn caller<T>(&self, request: &Request<T>) -> Result<Arc<Caller>, ServiceError> {
        if let Some(TokenCaller(caller)) = request.extensions().get() {
            caller.check_valid(self.context.now())?;
            tracing::Span::current().record("caller", caller.actor().to_string());
            return Ok(Arc::clone(caller));
        }
        let missing = || IdentityError::Certificate(CertificateError::Missing);
        let peer = request.extensions().get::<PeerCertificates>().ok_or_else(missing)?;
        let caller =
            identify_cached(peer, &self.authorities, self.context.cluster(), self.context.now())?;
        tracing::Span::current().record("caller", caller.actor().to_string());
        Ok(caller)
    }

    /// Authorises and decodes a request, and returns the permit with the decoded request. For an
    /// unauthorised caller, nothing is decoded except the device that an agent names.
    fn authorize<Q: ApiRequest>(
        &self,
        request: Request<Q>,
        operation: Operation,
    ) -> Result<(Permit, Q::DecodedRequest), ServiceError> {
        let caller = self.caller(&request)?;
        let request = request.into_inner();
        tracing::Span::current().record("action", operation.name());
        let permit = self.context.permit(
            &caller,
            operation,
            (request.device()?, request.key()),
            request.stale(),
        )?;
        Ok((permit, request.read()?))
    }

    /// Authorises and decodes a request, and passes it to the handler `handler`.
    pub(super) async fn call<Q: ApiRequest, A, F: Future<Output = Result<A, ServiceError>>>(
        &self,
        request: Request<Q>,
        operation: Operation,
        handler: impl FnOnce(Permit, Q::DecodedRequest) -> F,
    ) -> Result<Response<A>, Status> {
        let answered = match self.authorize(request, operation) {
            Ok((permit, decoded)) => handler(permit, decoded).await,
            Err(error) => Err(error),
        };
        answered.map(Response::new).map_err(|error| self.status(error))
    }

    /// Authorises and decodes a request, and proposes its command.
    pub(super) async fn change<Q: ApiRequest<DecodedRequest = ChangeRequest>>(
        &self,
        request: Request<Q>,
        operation: Operation,
    ) -> Result<Changed, Status> {
        let change = |permit: Permit, (id, body)| async move {
            self.context.change(&permit, id, body).await
        };
        self.call(request, operation, change).await.map(Response::into_inner)
    }

    /// Converts an error to a gRPC status, and reports it if it is a storage fault.
    pub(super) fn status(&self, error: ServiceError) -> Status {
        if let ServiceError::Store(fault) = &error {
            self.context.report_fault(fault);
        }
        status::from_error(&error, self.context.now())
    }
}

/// Returns true if the bytes decode to a valid request. Asserts that a validation error names a
/// field.
#[cfg(any(test, feature = "testing"))]
pub(super) fn is_valid<M: ApiRequest>(bytes: &[u8]) -> bool {
    let Ok(message) = M::decode(bytes) else { return false };
    // The input has no field that this message type knows, so it is a different request.
    if message.encoded_len() == 0 && !bytes.is_empty() {
        return false;
    }
    match message.device().map_err(ServiceError::from).and_then(|_| message.read()) {
        Ok(_) => true,
        Err(ServiceError::Field(error)) => {
            assert!(!error.field.is_empty() && !error.what.is_empty(), "{error}");
            false
        }
        // The request has more users or volumes than a device may have.
        Err(error) => {
            assert!(matches!(error, ServiceError::Rejected(_)), "{error}");
            false
        }
    }
}
