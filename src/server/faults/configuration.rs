//! Reports a configuration file with which the server would not start again.

use std::io;
use std::time::Duration;

use holdfast_core::bulkhead::Bulkhead;
use holdfast_core::causes::with_causes;
use holdfast_core::faults::{FaultKind, Faults};
use holdfast_core::fs::StdFs;
use holdfast_replication::storage::layout::DataDir;

use crate::config::{Config, ConfigSources};
use crate::credentials::Credentials;

/// Interval between two checks of the file.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Time after which a file system that does not respond is a fault.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Loads the configuration periodically, as the next start would. Never returns.
pub(crate) async fn watch_configuration(sources: ConfigSources, faults: Faults) {
    let thread = Bulkhead::new("configuration", 1);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let sources = sources.clone();
        // The reload already reports broken certificate files.
        let with_certificates = !faults.is_failing(FaultKind::CertificateFiles);
        let loaded = thread.run(READ_TIMEOUT, move || check(sources, with_certificates)).await;
        faults.record(FaultKind::ConfigurationFile, &loaded);
    }
}

/// Repeats the checks of a start, except that of the root key, which has its own fault.
fn check(sources: ConfigSources, with_certificates: bool) -> io::Result<()> {
    // A parser's error can quote the file, which the readers of the status may not read.
    let config = sources.merge().and_then(Config::without_key_file_check);
    let config = config.map_err(|_| {
        io::Error::other("`holdfast server check-config --config FILE` shows the error")
    })?;
    if with_certificates {
        Credentials::load(&config).map_err(|error| io::Error::other(with_causes(&error)))?;
    }
    DataDir::check_writable(&StdFs.into(), &config.data_dir)
        .map_err(|error| io::Error::other(with_causes(&error)))
}
