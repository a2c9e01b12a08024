//! Handing messages over to a collector of logs, of which syslog itself has no acknowledgement.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_core::crypto::{Authority, CertificateError};
use holdfast_core::tls::{Connector, Identity, TlsError, collector_config};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::config::SyslogTarget;

/// How long connecting and the TLS handshake may take.
const CONNECT: Duration = Duration::from_secs(10);
/// How long the collector may take to read a batch and to end the connection.
const PATIENCE: Duration = Duration::from_secs(30);
/// How long a collector has to be there after it was sent everything: longer than bytes are under way.
const QUIET: Duration = Duration::from_secs(1);

/// Why messages were not handed over.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CollectorError {
    #[error("audit.syslog_ca: {0}")]
    Ca(#[from] CertificateError),
    #[error("{0}")]
    Tls(#[from] TlsError),
    #[error("{0}")]
    Connection(#[from] io::Error),
    #[error("the collector did not close the connection within {} s", PATIENCE.as_secs())]
    TooLate,
    #[error(
        "the connection ended without TLS close_notify, which this collector has sent before: somebody in between may have cut it off \
         (if the collector was changed, restart this server)"
    )]
    CutShort,
    #[error("the server is stopping")]
    CutOff(#[from] holdfast_core::runtime::CutOff),
}

/// How a collector ended a connection in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// As TCP or TLS have it.
    Said,
    /// The TCP connection was ended, and the TLS session in it was not.
    Unsaid,
}

/// A collector.
#[derive(Debug)]
pub(crate) struct Collector {
    target: SyslogTarget,
    /// File with the CA of its certificate if it is reached by TLS.
    ca: Option<PathBuf>,
    /// Whether it is known to end connections as it should.
    ends: AtomicBool,
}

impl Collector {
    pub fn new(target: SyslogTarget, ca: Option<PathBuf>) -> Self {
        Self { target, ca, ends: AtomicBool::new(false) }
    }

    /// Where it is.
    pub(super) const fn target(&self) -> &SyslogTarget {
        &self.target
    }

    /// Sends messages over a connection of their own. They have got there if it ended in order.
    pub(crate) async fn deliver(
        &self,
        identity: &Identity,
        frames: &[u8],
    ) -> Result<End, CollectorError> {
        let end = self.send(identity, frames).await?;
        match end {
            End::Said => self.ends.store(true, Ordering::Relaxed),
            End::Unsaid if self.ends.load(Ordering::Relaxed) => {
                return Err(CollectorError::CutShort);
            }
            End::Unsaid => {}
        }
        Ok(end)
    }

    async fn send(&self, identity: &Identity, frames: &[u8]) -> Result<End, CollectorError> {
        let SyslogTarget { host, port, .. } = &self.target;
        let Some(ca) = self.ca.clone() else {
            let host = host.trim_start_matches('[').trim_end_matches(']');
            let dialled = tokio::time::timeout(CONNECT, TcpStream::connect((host, *port))).await;
            let stream = dialled.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
            return within_patience(stream, frames).await;
        };
        // Read anew each time, so that a CA may be replaced.
        let reading =
            holdfast_core::runtime::blocking(move || Authority::from_pem_file("collector", &ca));
        let config = collector_config(&reading.await??, identity)?;
        let stream = Connector::new(config, CONNECT).connect(host, *port).await?;
        within_patience(stream, frames).await
    }
}

async fn within_patience(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    frames: &[u8],
) -> Result<End, CollectorError> {
    let ended = tokio::time::timeout(PATIENCE, converse(stream, frames)).await;
    Ok(ended.map_err(|_| CollectorError::TooLate)??)
}

/// Says everything, says that this was all, and waits for the other side to end. It has read all of it then: a socket that is
/// closed with something unread in it is reset. One that was closed before anything came ends in the same way as one that has read
/// all, so it has to be there a moment longer than bytes take to reach it.
async fn converse(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    frames: &[u8],
) -> io::Result<End> {
    stream.write_all(frames).await?;
    stream.flush().await?;
    let mut heard = [0; 1024];
    if let Ok(early) = tokio::time::timeout(QUIET, stream.read(&mut heard)).await
        && early? == 0
    {
        let what = "the collector closed the connection too early";
        return Err(io::Error::new(io::ErrorKind::ConnectionAborted, what));
    }
    stream.shutdown().await?;
    loop {
        match stream.read(&mut heard).await {
            Ok(0) => return Ok(End::Said),
            // A collector has nothing to say; whatever it is, it is no end.
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(End::Unsaid),
            Err(error) => return Err(error),
        }
    }
}
