//! The client of the API that everyone outside uses: agents, the command line, tests.
//!
//! It knows several servers, asks another one when one doesn't answer, and repeats a request byte for byte with the same
//! request id, so that nothing is done twice. It trusts one thing, the pinned node CA: servers, the escrow key and every
//! receipt must chain to it. Secrets are sealed here, before anything is sent; a recovery key never leaves in the clear,
//! is never logged, and stands in no error.

#![forbid(unsafe_code)]

mod address;
mod admin;
mod audit;
mod backup;
mod bearer;
mod call;
mod chain;
mod change;
mod cluster;
mod compliance;
pub mod console;
mod disclosure;
mod endpoint;
mod enrolment;
mod error;
mod escrow;
pub mod evidence;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
mod gathered;
mod groups;
mod import;
mod operator;
mod options;
mod pages;
mod raw;
mod receipt;
mod recovery;
mod report;
pub mod views;
pub mod wire;

use std::future::Future;
use std::sync::Arc;

use parking_lot::Mutex;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};
use uuid::Uuid;

pub use address::Address;
pub use audit::{AuditFilter, AuditListing};
pub use backup::IncomingBackup;
pub use chain::ChainVerifier;
pub use disclosure::ApprovalRequest;
pub use enrolment::{DEVICE_ID_SHARED, NewCertificate, NewToken};
pub use error::{ClientError, ErrorKind, Refusal};
pub use escrow::{EscrowEpoch, EscrowKey, NewEscrow, SealedEscrow};
pub use import::{ImportOutcome, NewImport};
pub use options::{ClientOptions, IdentityFiles};
pub use raw::{EncodedEscrow, Method};
pub use receipt::Receipt;
pub use recovery::{Disclosure, DisclosureRequest, KeyQuery};
pub use report::{ExportStream, ReportStream};

pub use holdfast_core::causes::with_causes;
use holdfast_core::clock::{SharedClock, SystemClock};
use holdfast_core::crypto::Authority;
use holdfast_core::domain::RequestId;
use holdfast_core::tls::{Identity, TlsError, client_config};

use call::{Patience, Pool};
use endpoint::Endpoint;

/// A client of a cluster. A clone shares connections and what was learned.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
}

struct Inner {
    pool: Pool,
    patience: Patience,
    /// The pinned node CA.
    anchors: Authority,
    clock: SharedClock,
    /// The newest escrow key that verified.
    escrow_key: Mutex<Option<EscrowKey>>,
    /// The newest one that was seen before there was this client; see [`ClientOptions::escrow_epoch`].
    seen: Option<EscrowEpoch>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Client")
    }
}

fn tls_config(
    options: &ClientOptions,
    anchors: &Authority,
) -> Result<Arc<rustls::ClientConfig>, ClientError> {
    let identity = match &options.identity {
        Some(files) => Some(Identity::load(&files.cert, &files.key).map_err(|error| {
            let path = match &error {
                TlsError::KeyFile { .. }
                | TlsError::KeyMode { .. }
                | TlsError::KeyContent { .. } => &files.key,
                _ => &files.cert,
            };
            ClientError::File { path: path.clone(), what: with_causes(&error) }
        })?),
        None => None,
    };
    client_config(anchors, identity.as_ref()).map_err(|error| {
        let path = options.identity.as_ref().map_or(&options.ca, |files| &files.cert);
        ClientError::File { path: path.clone(), what: with_causes(&error) }
    })
}

/// A new request id, as messages carry it.
pub fn new_request_id() -> String {
    RequestId::new(Uuid::new_v4()).to_string()
}

impl Client {
    /// Reads the files that the options name. Nothing is connected before the first call.
    ///
    /// # Errors
    /// If a file can't be read or is no certificate or key, or an address has no valid host name.
    pub fn open(options: ClientOptions) -> Result<Self, ClientError> {
        let anchors = Authority::from_pem_file("node", &options.ca).map_err(|error| {
            ClientError::File { path: options.ca.clone(), what: with_causes(&error) }
        })?;
        let config = tls_config(&options, &anchors)?;
        let endpoints = options.endpoints.into_iter();
        let endpoints = endpoints.map(|address| Endpoint::new(address, Arc::clone(&config)));
        let bearer = options.access_token.as_deref().map(bearer::read).transpose()?;
        let pool = Pool::new(endpoints.collect::<Result<_, _>>()?, bearer);
        let patience = Patience { deadline: options.deadline, attempt: options.attempt };
        let (clock, seen): (SharedClock, _) = (Arc::new(SystemClock), options.escrow_epoch);
        let inner = Inner { pool, patience, anchors, clock, escrow_key: Mutex::new(None), seen };
        Ok(Self { inner: Arc::new(inner) })
    }

    fn pool(&self) -> &Pool {
        &self.inner.pool
    }

    fn patience(&self) -> Patience {
        self.inner.patience
    }

    /// A call with the client's own time limits.
    async fn call<Q, R, F, Fut>(&self, message: &Q, attempt: F) -> Result<R, ClientError>
    where
        Q: Clone,
        F: Fn(Channel, Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        self.call_with(self.patience(), message, attempt).await
    }

    /// A call that only reads. That it failed says all: whether a server has read something before doesn't matter to anybody.
    async fn read<Q, R, F, Fut>(&self, message: &Q, attempt: F) -> Result<R, ClientError>
    where
        Q: Clone,
        F: Fn(Channel, Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        self.call(message, attempt).await.map_err(ClientError::of_read)
    }

    async fn call_with<Q, R, F, Fut>(
        &self,
        patience: Patience,
        message: &Q,
        attempt: F,
    ) -> Result<R, ClientError>
    where
        Q: Clone,
        F: Fn(Channel, Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        self.pool().call(patience, message, true, attempt).await
    }

    /// Opens a stream that only reads; the time limit is for its beginning, not for all of it.
    async fn read_stream<Q, R, F, Fut>(
        &self,
        message: &Q,
        attempt: F,
    ) -> Result<Streaming<R>, ClientError>
    where
        Q: Clone,
        F: Fn(Channel, Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<Streaming<R>>, Status>>,
    {
        let opened = self.pool().call(self.patience(), message, false, attempt).await;
        opened.map_err(ClientError::of_read)
    }
}
