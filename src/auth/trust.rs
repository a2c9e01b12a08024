//! The CAs that verify a mail server, an OIDC provider or an object store. Connections between
//! Holdfast's own programs are configured in `holdfast_core::tls`, which cannot read the system's
//! CAs.

use std::io;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use holdfast_core::bulkhead::Bulkhead;
use parking_lot::Mutex;
use rustls::RootCertStore;
use rustls_pki_types::CertificateDer;

/// Timeout for reading the system's CAs.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the system's CAs are cached. The time is short, so that a change of the CAs takes
/// effect without a restart, and a connection test uses the same CAs as the running services.
const CACHE_TTL: Duration = Duration::from_secs(5);

type Certificates = Arc<[CertificateDer<'static>]>;

/// The system's CAs as they were last read.
struct CachedCas {
    read_at: Instant,
    certificates: Certificates,
}

/// The CAs of one third-party server: only those of its file, or else those of the system.
#[derive(Debug, Clone)]
pub enum TrustedCas {
    System,
    Only(Certificates),
}

impl TrustedCas {
    /// Selects the certificates of a file if one is given, without any I/O.
    pub fn new(file: Option<Vec<CertificateDer<'static>>>) -> Self {
        file.map_or(Self::System, |certificates| Self::Only(retain_usable(certificates)))
    }

    /// Returns the certificates of the CAs.
    ///
    /// # Errors
    /// Fails if the system's CAs are needed, and none can be read.
    pub async fn certificates(&self) -> io::Result<Certificates> {
        static THREAD: LazyLock<Bulkhead> = LazyLock::new(|| Bulkhead::new("system-cas", 1));

        match self {
            Self::Only(certificates) => Ok(Arc::clone(certificates)),
            Self::System => THREAD.run(READ_TIMEOUT, read_system_cas).await.map_err(|error| {
                io::Error::other(format!(
                    "failed to read the system's CAs ({error}): install the package \
                     ca-certificates, or give the CA as a file"
                ))
            }),
        }
    }
}

fn read_system_cas() -> io::Result<Certificates> {
    static CACHE: Mutex<Option<CachedCas>> = Mutex::new(None);

    let mut cache = CACHE.lock();
    if let Some(cached) = cache.as_ref()
        && cached.read_at.elapsed() < CACHE_TTL
    {
        return Ok(Arc::clone(&cached.certificates));
    }

    let loaded = rustls_native_certs::load_native_certs();
    let certificates = retain_usable(loaded.certs);
    if certificates.is_empty() {
        let cause =
            loaded.errors.first().map_or_else(|| "there are none".to_owned(), ToString::to_string);
        return Err(io::Error::other(cause));
    }

    *cache = Some(CachedCas { read_at: Instant::now(), certificates: Arc::clone(&certificates) });
    Ok(certificates)
}

/// Drops the certificates that rustls cannot parse, so that one bad certificate does not invalidate
/// a whole bundle.
fn retain_usable(mut certificates: Vec<CertificateDer<'static>>) -> Certificates {
    certificates.retain(|der| RootCertStore::empty().add(der.clone()).is_ok());
    certificates.into()
}
