//! Syslog client. The protocol has no acknowledgements, so the client detects only the failures of
//! its own connection.

use std::io;
use std::time::Duration;

use holdfast_core::crypto::Authority;
use holdfast_core::net;
use holdfast_core::tls::{self, Identity, TlsError, syslog_client_config};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::config::syslog::SyslogTarget;

/// Timeout for the syslog server to read a batch and close the connection.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which the syslog server must keep the connection open after the last write; an earlier
/// close counts as a failed delivery. Longer than the network latency.
const EARLY_CLOSE_WINDOW: Duration = Duration::from_secs(1);

/// Error from delivering messages to the syslog server.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SyslogClientError {
    #[error("{0}")]
    Tls(#[from] TlsError),
    #[error("{0}")]
    Connection(#[from] io::Error),
    #[error(
        "the syslog server did not close the connection within {} s",
        DELIVERY_TIMEOUT.as_secs()
    )]
    Timeout,
}

/// Client for one syslog server.
#[derive(Debug)]
pub(crate) struct SyslogClient {
    target: SyslogTarget,
    /// The CA that verifies the syslog server; `None` for plain TCP.
    ca: Option<Authority>,
}

impl SyslogClient {
    pub(crate) const fn new(target: SyslogTarget, ca: Option<Authority>) -> Self {
        Self { target, ca }
    }

    pub(super) const fn target(&self) -> &SyslogTarget {
        &self.target
    }

    /// Sends framed messages over a new connection, and calls `connected` before it writes them.
    /// Success does not prove that the messages were stored.
    pub(crate) async fn send(
        &self,
        identity: &Identity,
        frames: &[u8],
        connected: impl FnOnce(),
    ) -> Result<(), SyslogClientError> {
        let SyslogTarget { host, port, .. } = &self.target;
        let Some(ca) = &self.ca else {
            let stream = net::connect(host, *port).await.map_err(io::Error::from)?;
            connected();
            return write_with_timeout(stream, frames).await;
        };

        let config = syslog_client_config(ca, identity)?;
        let stream = tls::connect(&config, host, *port).await.map_err(io::Error::from)?;
        connected();
        write_with_timeout(stream, frames).await
    }
}

async fn write_with_timeout(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    frames: &[u8],
) -> Result<(), SyslogClientError> {
    tokio::time::timeout(DELIVERY_TIMEOUT, write_and_await_close(stream, frames))
        .await
        .map_err(|_| SyslogClientError::Timeout)??;
    Ok(())
}

/// Writes all frames, shuts down the write side and waits for the server to close the connection.
///
/// A server that closes its socket with unread data resets the connection, which reveals that the
/// data was lost. A server that closes its socket before any data has arrived causes no reset. To
/// detect that case too, this function first requires the connection to stay open for longer than
/// the data takes to arrive.
async fn write_and_await_close(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    frames: &[u8],
) -> io::Result<()> {
    stream.write_all(frames).await?;
    stream.flush().await?;

    let mut buffer = [0; 1024];
    if let Ok(early_read) = tokio::time::timeout(EARLY_CLOSE_WINDOW, stream.read(&mut buffer)).await
        && early_read? == 0
    {
        let problem = "the syslog server closed the connection too early";
        return Err(io::Error::new(io::ErrorKind::ConnectionAborted, problem));
    }

    stream.shutdown().await?;
    loop {
        match stream.read(&mut buffer).await {
            Ok(0) => return Ok(()),
            // A syslog server is not expected to send data. Ignore it and keep waiting for the
            // close.
            Ok(_) => {}
            // Some servers, such as rsyslog with GnuTLS, close TCP without closing TLS first.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            Err(error) => return Err(error),
        }
    }
}
