//! The steps of every call, always in this order: authentication, permission, decoding, the answer. Access tokens were verified
//! before.

use std::sync::Arc;

use holdfast_auth::{Authorities, Caller, IdentityError, Operation, Permit, identify_once};
use holdfast_core::crypto::CertificateError;
use holdfast_core::domain::{DeviceId, FieldError, ProtectorId, RequestId};
use holdfast_core::tls::PeerCertificates;
use holdfast_state::CommandBody;
use prost::Message;
use tonic::{Request, Response, Status};

use super::bearer::TokenCaller;
use super::status;
use crate::service::{Changed, Context, ServiceError};

/// A request of the public API.
pub(super) trait Ask: Message + Default {
    /// What it asks for.
    type Wanted;

    /// Reads it, field by field.
    fn read(self) -> Result<Self::Wanted, ServiceError>;

    /// Whether an old answer will do, and old grants with it.
    fn stale(&self) -> bool {
        false
    }

    /// The device that it names, where agents may ask for their own only.
    fn device(&self) -> Result<Option<DeviceId>, FieldError> {
        Ok(None)
    }

    /// The key that it is to open: a refusal is on record with the device of that.
    fn key(&self) -> Option<ProtectorId> {
        None
    }
}

/// Reads a request that any answer but the newest is no good for, whichever device it names.
macro_rules! ask {
    ($request:ty, $wanted:ty, |$name:ident| $read:expr) => {
        impl $crate::grpc::gate::Ask for $request {
            type Wanted = $wanted;

            fn read(self) -> Result<$wanted, $crate::service::ServiceError> {
                let $name = self;
                $read
            }
        }
    };
}
pub(super) use ask;

/// What a request asks for that changes something.
pub(super) type Change = (RequestId, CommandBody);

/// Identifies callers by their token, else by the certificate of their connection.
pub(super) struct Gate {
    context: Arc<Context>,
    authorities: Arc<Authorities>,
}

impl Gate {
    pub(super) fn new(context: Arc<Context>, authorities: Arc<Authorities>) -> Self {
        Self { context, authorities }
    }

    /// Who is at the other end. Concluded once for a connection; the certificate's time is checked each time.
    fn caller<T>(&self, request: &Request<T>) -> Result<Arc<Caller>, ServiceError> {
        if let Some(TokenCaller(caller)) = request.extensions().get() {
            caller.check_valid(self.context.now())?;
            tracing::Span::current().record("caller", caller.actor().to_string());
            return Ok(Arc::clone(caller));
        }
        let missing = || IdentityError::Certificate(CertificateError::Missing);
        let peer = request.extensions().get::<PeerCertificates>().ok_or_else(missing)?;
        let caller =
            identify_once(peer, &self.authorities, self.context.cluster(), self.context.now())?;
        tracing::Span::current().record("caller", caller.actor().to_string());
        Ok(caller)
    }

    /// The permit, and what is asked for. Of who may not call nothing is looked at but the device that an agent names.
    fn enter<Q: Ask>(
        &self,
        request: Request<Q>,
        operation: Operation,
    ) -> Result<(Permit, Q::Wanted), ServiceError> {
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

    /// Has a use case answer.
    pub(super) async fn call<Q: Ask, A, F: Future<Output = Result<A, ServiceError>>>(
        &self,
        request: Request<Q>,
        operation: Operation,
        answer: impl FnOnce(Permit, Q::Wanted) -> F,
    ) -> Result<Response<A>, Status> {
        let answered = match self.enter(request, operation) {
            Ok((permit, wanted)) => answer(permit, wanted).await,
            Err(error) => Err(error),
        };
        answered.map(Response::new).map_err(|error| self.status(error))
    }

    /// Proposes what is asked for.
    pub(super) async fn change<Q: Ask<Wanted = Change>>(
        &self,
        request: Request<Q>,
        operation: Operation,
    ) -> Result<Changed, Status> {
        let change = |permit: Permit, (id, body)| async move {
            self.context.change(&permit, id, body).await
        };
        self.call(request, operation, change).await.map(Response::into_inner)
    }

    /// The error as it goes out.
    pub(super) fn status(&self, error: ServiceError) -> Status {
        if let ServiceError::Store(fault) = &error {
            self.context.report_fault(fault);
        }
        status::from_error(&error, self.context.now())
    }
}

/// Reads bytes as a request. One that is refused names the field.
#[cfg(any(test, feature = "testing"))]
pub(super) fn is_valid<M: Ask>(bytes: &[u8]) -> bool {
    let Ok(message) = M::decode(bytes) else { return false };
    // Nothing that it knows: it is another request.
    if message.encoded_len() == 0 && !bytes.is_empty() {
        return false;
    }
    match message.device().map_err(ServiceError::from).and_then(|_| message.read()) {
        Ok(_) => true,
        Err(ServiceError::Field(error)) => {
            assert!(!error.field.is_empty() && !error.what.is_empty(), "{error}");
            false
        }
        // More users or volumes than a device may have.
        Err(error) => {
            assert!(matches!(error, ServiceError::Rejected(_)), "{error}");
            false
        }
    }
}
