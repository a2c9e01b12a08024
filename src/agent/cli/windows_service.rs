//! The agent as a Windows service, which follows its configuration.
//!
//! Group Policy may install the package before the settings arrive, and changes them without
//! restarting anything. The service therefore waits for a valid configuration instead of failing,
//! and starts the agent again whenever a different valid one appears.

use std::time::Duration;

use holdfast_client::console::{CliError, CommandResult, Exit};
use holdfast_core::fs::private::create_private_dir;
use holdfast_core::telemetry::LogFormat;

use crate::config::{Config, Sources};
use crate::platform::windows::events::EventKind;
use crate::platform::{self, ShutdownSignal, record_event};
use crate::service;

/// Interval between checks for a changed configuration.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Time for which a changed configuration must stay the same before it is applied. A refresh of
/// Group Policy removes all values before it writes them again, and that intermediate state must be
/// ignored.
const SETTLE_DELAY: Duration = Duration::from_secs(2);
/// Time that a pending call to WMI gets before the agent starts again with a new configuration.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs the agent until the service control manager stops it.
pub(super) fn run(sources: &Sources) -> CommandResult {
    let mut config = load_protected(sources).ok();
    let log_result = match &config {
        Some(config) => platform::start_log(config, &config.log.level),
        None => platform::log_to_files(platform::STATE_DIR.as_ref(), LogFormat::Text, "info"),
    };
    log_result.map_err(|error| CliError::failed(error.to_string()))?;

    loop {
        // Each configuration gets its own runtime, because shutting the runtime down also ends the
        // tasks that hold the named pipes.
        let runtime = service::runtime()?;

        // `Ok` holds a new configuration to restart with; `Err` holds the result of an agent that
        // has stopped.
        let next_config = runtime.block_on(async {
            tokio::select! {
                result = run_agent_or_wait(config.clone()) => Err(result),
                new_config = wait_for_new_config(sources, config.as_ref()) => Ok(new_config),
            }
        });

        match next_config {
            Ok(new_config) => {
                runtime.shutdown_timeout(RELOAD_TIMEOUT);
                config = Some(new_config);
            }
            Err(result) => {
                runtime.shutdown_background();
                return result;
            }
        }
    }
}

/// Loads the configuration from a directory that only administrators can write. If the directory
/// was deleted, any user could have created it again, with a file that names other servers.
fn load_protected(sources: &Sources) -> Result<Config, String> {
    create_private_dir(platform::STATE_DIR.as_ref()).map_err(|error| error.to_string())?;
    sources.clone().load().map_err(|error| error.to_string())
}

/// Runs the agent or, without a configuration, only waits until the service is stopped.
async fn run_agent_or_wait(config: Option<Config>) -> CommandResult {
    let Some(config) = config else {
        ShutdownSignal::new()?.wait().await;
        return Ok(Exit::Ok);
    };

    let version = env!("CARGO_PKG_VERSION");
    let servers = config.servers.join(", ");
    let text = format!("the agent {version} has started, with the servers {servers}");
    tracing::info!("{text}");
    record_event(&EventKind::ConfigurationApplied.with(text));

    service::run(config).await
}

/// Waits for a valid configuration other than `current`, and reports each invalid one once.
async fn wait_for_new_config(sources: &Sources, current: Option<&Config>) -> Config {
    let load_config = || sources.clone().load().map_err(|error| error.to_string());
    let mut last_reading = current.cloned().map(Ok);

    loop {
        let reading = load_config();
        if last_reading.as_ref() == Some(&reading) {
            tokio::time::sleep(CHECK_INTERVAL).await;
            continue;
        }

        tokio::time::sleep(SETTLE_DELAY).await;
        if load_config() != reading {
            continue;
        }

        match load_protected(sources) {
            Ok(config) if Some(&config) != current => return config,
            Ok(_) => tracing::info!("the configuration is valid again"),
            Err(error) => {
                let consequence = match current {
                    Some(_) => "the agent keeps the previous one until it restarts",
                    None => "the agent waits for a valid one",
                };
                let text = format!("the configuration is invalid ({error}): {consequence}");
                tracing::error!(event = "agent.configuration_invalid", "{text}");
                record_event(&EventKind::ConfigurationInvalid.with(text));
            }
        }
        last_reading = Some(reading);
    }
}
