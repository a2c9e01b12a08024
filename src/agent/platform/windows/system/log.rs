//! Log output: standard error, or files when the agent runs as a Windows service, which has no
//! standard error.

use std::path::Path;

use holdfast_core::fs::private::create_private_dir;
use holdfast_core::telemetry::{self, LogFormat, TelemetryError};
use tracing_appender::rolling::{RollingFileAppender, Rotation};

use super::service;
use crate::config::Config;

/// Number of daily log files that are retained.
const MAX_LOG_FILES: usize = 14;

pub(crate) fn start_log(config: &Config, level: &str) -> Result<(), TelemetryError> {
    if service::is_running() {
        log_to_files(&config.state_dir, config.log.format, level)
    } else {
        telemetry::init(config.log.format, level, "")
    }
}

/// Logs to the `log` directory inside the state directory.
pub(crate) fn log_to_files(
    state_dir: &Path,
    format: LogFormat,
    level: &str,
) -> Result<(), TelemetryError> {
    let log_files_error = |error: String| TelemetryError::Files(state_dir.join("log"), error);
    create_private_dir(state_dir).map_err(|error| log_files_error(error.to_string()))?;

    let files = RollingFileAppender::builder()
        .rotation(Rotation::DAILY)
        .filename_prefix("agent")
        .filename_suffix("log")
        .max_log_files(MAX_LOG_FILES)
        .build(state_dir.join("log"))
        .map_err(|error| log_files_error(error.to_string()))?;
    telemetry::init_to(files, format, level, "")
}
