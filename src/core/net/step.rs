//! The steps of establishing a connection, with their timeouts and their error.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

crate::named_enum! {
    /// A step of establishing a connection. The variants are in the order of execution.
    #[derive(Default, PartialOrd, Ord)]
    pub enum Step {
        /// Asking the system's resolver for the addresses of a name.
        #[default]
        NameResolution = "name resolution",
        /// The TCP handshake with one address.
        Tcp = "the TCP connection",
        /// Asking an HTTP proxy for a tunnel.
        ProxyTunnel = "the request for a tunnel",
        /// The TLS handshake.
        Tls = "the TLS handshake",
    }
}

impl Step {
    /// Returns the time after which the step fails.
    pub const fn timeout(self) -> Duration {
        Duration::from_secs(match self {
            // glibc waits 5 s for a silent name server, and again for each search domain.
            Self::NameResolution => 20,
            // Enough for three lost packets, which are sent again after 1, 3 and 7 s.
            Self::Tcp | Self::Tls => 10,
            // The proxy resolves the name and connects before it responds.
            Self::ProxyTunnel => 30,
        })
    }
}

/// The reason why there is no connection: a step has failed, or has not finished in the time that
/// the caller could wait. The message does not name the destination unless the caller adds it.
#[derive(Debug)]
pub struct ConnectError {
    step: Step,
    /// `None` if the step is still running.
    cause: Option<io::Error>,
    /// The start of the message; may be empty.
    context: String,
}

impl ConnectError {
    /// Creates the error of a step that has failed.
    pub const fn new(step: Step, cause: io::Error) -> Self {
        Self { step, cause: Some(cause), context: String::new() }
    }

    /// Creates the error of a step that has reached its timeout.
    pub(super) fn timed_out(step: Step) -> Self {
        let problem = format!("no response within {:?}", step.timeout());
        Self::new(step, io::Error::new(io::ErrorKind::TimedOut, problem))
    }

    /// Starts the message with `context`, such as the destination.
    #[must_use]
    pub fn context(self, context: impl fmt::Display) -> Self {
        Self { context: format!("{context}: {}", self.context), ..self }
    }

    /// Returns the step that has failed or has not finished.
    pub const fn step(&self) -> Step {
        self.step
    }

    /// Returns the step's own error; `None` if the step is still running.
    pub const fn io_error(&self) -> Option<&io::Error> {
        self.cause.as_ref()
    }

    /// Returns the kind of the step's error. A step that is still running counts as timed out.
    pub fn kind(&self) -> io::ErrorKind {
        self.cause.as_ref().map_or(io::ErrorKind::TimedOut, io::Error::kind)
    }
}

impl fmt::Display for ConnectError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { step, cause, context } = self;
        match cause {
            Some(cause) => write!(f, "{context}{step} failed: {}", describe_connect_error(cause)),
            None => write!(f, "{context}{step} has had no response so far"),
        }
    }
}

impl std::error::Error for ConnectError {}

impl From<ConnectError> for io::Error {
    fn from(error: ConnectError) -> Self {
        Self::new(error.kind(), error)
    }
}

/// The furthest step that one attempt to connect has begun. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Progress(Arc<Mutex<Step>>);

impl Progress {
    /// Runs `work` as `step`.
    ///
    /// # Errors
    /// Fails if `work` fails or exceeds the step's timeout.
    pub async fn run<T>(
        &self,
        step: Step,
        work: impl Future<Output = io::Result<T>>,
    ) -> Result<T, ConnectError> {
        self.begin(step);
        match tokio::time::timeout(step.timeout(), work).await {
            Ok(result) => result.map_err(|cause| ConnectError::new(step, cause)),
            Err(_) => Err(ConnectError::timed_out(step)),
        }
    }

    /// Returns the error for a caller that stops waiting now.
    pub fn unfinished(&self) -> ConnectError {
        ConnectError { step: *self.0.lock(), cause: None, context: String::new() }
    }

    fn begin(&self, step: Step) {
        let mut furthest = self.0.lock();
        *furthest = step.max(*furthest);
    }

    pub(super) fn restart(&self) {
        *self.0.lock() = Step::default();
    }
}

/// Describes a connection error. Certificate errors get their own wording, because rustls would
/// show a custom verifier's reason in `Debug` format.
pub fn describe_connect_error(error: &io::Error) -> String {
    // The HTTP client wraps the I/O error of the handshake in another I/O error.
    if let Some(inner) = error.get_ref().and_then(|inner| inner.downcast_ref::<io::Error>()) {
        return describe_connect_error(inner);
    }

    let rustls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match rustls {
        Some(rustls::Error::InvalidCertificate(rustls::CertificateError::Other(reason))) => {
            format!("the certificate there is refused: {}", reason.0)
        }
        Some(rustls::Error::InvalidCertificate(
            rustls::CertificateError::Expired | rustls::CertificateError::ExpiredContext { .. },
        )) => "the certificate there has expired".to_owned(),
        // `BadSignature` means a CA with the same name but another key.
        Some(rustls::Error::InvalidCertificate(
            rustls::CertificateError::UnknownIssuer | rustls::CertificateError::BadSignature,
        )) => "the certificate there is by none of the CAs that are trusted for it".to_owned(),
        _ => error.to_string(),
    }
}
