//! Reports a configuration file with which the server would not start again.

use std::time::Duration;

use holdfast_core::bulkhead::Bulkhead;
use holdfast_core::faults::{FaultKind, Faults};

use crate::config::ConfigSources;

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
        // A parser's error can quote the file, which the readers of the status may not read.
        let invalid = |_| std::io::Error::other("`holdfast server check-config` shows the error");
        let loaded = thread.run(READ_TIMEOUT, move || sources.load().map_err(invalid)).await;
        faults.record(FaultKind::ConfigurationFile, &loaded);
    }
}
