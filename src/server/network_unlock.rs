//! The port for network unlock: Tang's protocol over plain HTTP/1, for anonymous callers.
//!
//! The port has a thread of its own, so that its requests never queue in front of an escrow or a
//! disclosure. Neither the socket nor the thread exists while network unlock is off.

mod endpoint;
mod limits;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use holdfast_core::causes::with_causes;
use holdfast_core::domain::Text;
use holdfast_service::ServiceError;
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{oneshot, watch};

use crate::config::Config;
pub(crate) use endpoint::UnlockEndpoint;
pub(crate) use limits::UnlockLimits;

/// Maximum number of connections that wait to be accepted. The machines of a site boot together,
/// and each connection beyond the backlog is delayed by a second or more.
const BACKLOG: u32 = 4096;
/// Interval between checks that the replicated state contains this server's address.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);

/// The result of the last attempt to publish the address; `None` during the first attempt.
type Announcement = Option<Result<(), String>>;

/// The open port. Dropping it tells its thread to end, but does not wait for the thread.
pub(crate) struct UnlockPort {
    pub(crate) endpoint: Arc<UnlockEndpoint>,
    announcement: watch::Receiver<Announcement>,
    /// The thread keeps the receiver until it has closed all its sockets.
    stop: watch::Sender<()>,
}

impl UnlockPort {
    /// Binds the port and starts to serve it, which needs neither a quorum nor the root key.
    pub(crate) async fn open(config: &Config, endpoint: UnlockEndpoint) -> io::Result<Self> {
        let (stop, mut stopped) = watch::channel(());
        let (announced, announcement) = watch::channel(None);
        let (bound, is_bound) = oneshot::channel();

        let config = config.clone();
        let endpoint = Arc::new(endpoint);
        let port = Self { endpoint: Arc::clone(&endpoint), announcement, stop };

        std::thread::Builder::new().name("network-unlock".to_owned()).spawn(move || {
            // Errors of `bound.send` are ignored. Sending fails only if the server is stopping, and
            // in that case `stopped` ends the thread.
            let BoundPort { runtime, listener, local } = match bind(config.unlock_listen()) {
                Ok(parts) => parts,
                Err(error) => {
                    bound.send(Err(error)).unwrap_or_default();
                    return;
                }
            };
            bound.send(Ok(())).unwrap_or_default();

            let address = config.unlock_address(local.port());
            tracing::info!(listen = %local, address, "serving network unlock");
            runtime.block_on(async {
                tokio::select! {
                    _ = stopped.changed() => {}
                    () = Arc::clone(&endpoint).serve(listener) => {}
                    () = keep_announced(&endpoint, &address, announced) => {}
                }
            });

            // Drop `stopped` last: `close` takes that as the sign that all sockets are closed.
            drop((runtime, endpoint));
            drop(stopped);
        })?;

        is_bound.await.map_err(io::Error::other)??;
        Ok(port)
    }

    /// Returns whether the state has this server's address, or why it does not.
    pub(crate) fn announcement(&self) -> Announcement {
        self.announcement.borrow().clone()
    }

    /// Closes the port and its connections. Afterwards, no request reads the state store.
    pub(crate) async fn close(&self) {
        self.stop.send_replace(());
        self.stop.closed().await;
    }
}

/// A listening socket and the runtime that it is registered with.
struct BoundPort {
    runtime: Runtime,
    listener: TcpListener,
    local: SocketAddr,
}

fn bind(address: SocketAddr) -> io::Result<BoundPort> {
    let runtime = Builder::new_current_thread().thread_name("blocking").enable_all().build()?;
    let listener =
        runtime.block_on(async { holdfast_core::net::listen_with_backlog(address, BACKLOG) })?;
    let local = listener.local_addr()?;
    Ok(BoundPort { runtime, listener, local })
}

/// Publishes the address whenever the replicated state lacks it. The check repeats after a success,
/// because the local state may be stale at the start, or be replaced later.
async fn keep_announced(
    endpoint: &UnlockEndpoint,
    address: &str,
    announced: watch::Sender<Announcement>,
) {
    loop {
        let result = match Text::name("network_unlock_address", address) {
            Ok(address) => endpoint.service.announce(&address).await,
            Err(error) => Err(error.into()),
        };
        if let Err(ServiceError::Store(fault)) = &result {
            endpoint.context.report_fault(fault);
        }

        let announcement = result.map_err(|error| {
            format!("network_unlock_address: publishing {address} failed: {}", with_causes(&error))
        });
        announced.send_replace(Some(announcement));
        tokio::time::sleep(ANNOUNCE_INTERVAL).await;
    }
}
