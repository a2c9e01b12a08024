//! The agent as a Windows service: installation, start and stop through the service control
//! manager.

use std::ffi::OsString;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use holdfast_client::console::{CliError, CommandResult, Exit};
use holdfast_client::with_causes;
use holdfast_core::telemetry::LogFormat;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use windows_service::service::{
    Service, ServiceAccess, ServiceAction, ServiceActionType, ServiceControl, ServiceControlAccept,
    ServiceErrorControl, ServiceExitCode, ServiceFailureActions, ServiceFailureResetPeriod,
    ServiceInfo, ServiceStartType, ServiceState, ServiceStatus, ServiceType,
};
use windows_service::service_control_handler::{
    self, ServiceControlHandlerResult, ServiceStatusHandle,
};
use windows_service::service_manager::{ServiceManager, ServiceManagerAccess};
use windows_service::{Error, define_windows_service, service_dispatcher};

use super::STATE_DIR;
use super::log::log_to_files;

const NAME: &str = "holdfast-agent";
/// Time that the service may take to stop. At most one WMI call is in progress, and it can be
/// interrupted at any point.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay before the service is restarted after a failure.
const RESTART_DELAY: Duration = Duration::from_secs(60);

/// The error code for a program that was not started as a service
/// (`ERROR_FAILED_SERVICE_CONTROLLER_CONNECT`).
const NOT_A_SERVICE: i32 = 1063;
/// The error codes for stopping a service that is not running or is already stopping
/// (`ERROR_SERVICE_NOT_ACTIVE`, `ERROR_SERVICE_CANNOT_ACCEPT_CTRL`).
const ALREADY_STOPPING_CODES: [i32; 2] = [1062, 1061];

/// A function that runs the agent until it exits.
type Agent = Box<dyn FnOnce() -> CommandResult + Send>;

/// Windows calls the service entry point without any context, so the function to run must be stored
/// in a static.
static AGENT: Mutex<Option<Agent>> = Mutex::new(None);
/// Whether Windows is running this process as a service, and whether it has requested a stop.
static STATE: LazyLock<watch::Sender<State>> = LazyLock::new(|| watch::Sender::new(State::None));
/// The signal that a user has logged on or off, or that a session has changed in another way.
static SESSION_CHANGED: Notify = Notify::const_new();

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    None,
    Runs,
    Ends,
}

/// Returns true if this process is running as a Windows service.
pub(super) fn is_running() -> bool {
    *STATE.borrow() != State::None
}

/// Waits until the service control manager requests a stop. Never completes if the agent is not
/// running as a service.
pub(super) async fn told_to_stop() {
    // The sender is never dropped.
    drop(STATE.subscribe().wait_for(|state| *state == State::Ends).await);
}

/// Waits until a session has changed since the last call. Never completes if the agent is not
/// running as a service.
pub(super) async fn session_changed() {
    SESSION_CHANGED.notified().await;
}

/// Runs the agent under the service control manager, or directly if a user started the program.
pub(crate) fn host(work: impl FnOnce() -> CommandResult + Send + 'static) -> CommandResult {
    *AGENT.lock() = Some(Box::new(work));
    match service_dispatcher::start(NAME, service_main) {
        Ok(()) => Ok(Exit::Ok),
        Err(Error::Winapi(error)) if error.raw_os_error() == Some(NOT_A_SERVICE) => work_now(),
        Err(error) => Err(failed("run", &error)),
    }
}

/// Runs the function that was passed to [`host`], at most once.
fn work_now() -> CommandResult {
    let agent = AGENT.lock().take();
    agent.map_or(Ok(Exit::Ok), |agent| agent())
}

define_windows_service!(service_main, serve);

fn serve(_: Vec<OsString>) {
    // The error can only be logged. Without a status, the service control manager considers the
    // service dead.
    if let Err(error) = serve_until_stopped() {
        tracing::error!(
            error = with_causes(&error),
            event = "agent.service_status_failed",
            "the service's status can't be reported"
        );
    }
}

fn serve_until_stopped() -> windows_service::Result<()> {
    let known = Arc::new(OnceLock::new());
    let own = Arc::clone(&known);
    let listen = move |control| match control {
        ServiceControl::Stop | ServiceControl::Shutdown => {
            // Report "stop pending", so that the caller waits instead of seeing a service that is
            // still running.
            if let Some(handle) = own.get() {
                drop(report(*handle, ServiceState::StopPending, 0));
            }
            STATE.send_replace(State::Ends);
            ServiceControlHandlerResult::NoError
        }
        ServiceControl::SessionChange(_) => {
            SESSION_CHANGED.notify_one();
            ServiceControlHandlerResult::NoError
        }
        ServiceControl::Interrogate => ServiceControlHandlerResult::NoError,
        _ => ServiceControlHandlerResult::NotImplemented,
    };
    STATE.send_replace(State::Runs);
    let handle = service_control_handler::register(NAME, listen)?;
    known.get_or_init(|| handle);
    report(handle, ServiceState::Running, 0)?;
    let exit = work_now().unwrap_or_else(|error| {
        // A configuration error occurs before the configured log is set up, so use the default log
        // directory.
        drop(log_to_files(STATE_DIR.as_ref(), LogFormat::Text, "info"));
        tracing::error!(%error, event = "agent.service_failed", "the agent can't run");
        error.exit()
    });
    report(handle, ServiceState::Stopped, exit as u32)
}

fn report(
    handle: ServiceStatusHandle,
    current_state: ServiceState,
    code: u32,
) -> windows_service::Result<()> {
    let controls_accepted = match current_state {
        ServiceState::Running => {
            ServiceControlAccept::STOP
                | ServiceControlAccept::SHUTDOWN
                | ServiceControlAccept::SESSION_CHANGE
        }
        _ => ServiceControlAccept::empty(),
    };
    let exit_code =
        if code == 0 { ServiceExitCode::NO_ERROR } else { ServiceExitCode::ServiceSpecific(code) };
    handle.set_service_status(ServiceStatus {
        service_type: ServiceType::OWN_PROCESS,
        current_state,
        controls_accepted,
        exit_code,
        checkpoint: 0,
        wait_hint: STOP_TIMEOUT,
        process_id: None,
    })
}

/// Installs this program as a service with delayed automatic start, so that its prerequisites start
/// first. It runs as SYSTEM, because only administrators may query BitLocker. If the installation
/// fails, no service is left behind.
///
/// # Errors
/// Fails if the caller is not an administrator, or the service already exists.
pub(crate) fn install(arguments: Vec<OsString>) -> Result<(), CliError> {
    let service = create(arguments).map_err(|error| failed("installed", &error))?;
    set_up(&service).map_err(|error| {
        let mut why = failed("installed", &error);
        // The service would start without its restart actions, and would block the next
        // installation attempt.
        if let Err(error) = service.delete() {
            let left = with_causes(&error);
            why.add_advice(format!("it is partly installed, and can't be rolled back ({left}): remove it (holdfast-agent service uninstall)"));
        }
        why
    })
}

fn create(arguments: Vec<OsString>) -> windows_service::Result<Service> {
    let access = ServiceManagerAccess::CONNECT | ServiceManagerAccess::CREATE_SERVICE;
    let manager = ServiceManager::local_computer(None::<&str>, access)?;
    let info = ServiceInfo {
        name: NAME.into(),
        display_name: "Holdfast agent".into(),
        service_type: ServiceType::OWN_PROCESS,
        start_type: ServiceStartType::AutoStart,
        error_control: ServiceErrorControl::Normal,
        executable_path: std::env::current_exe().map_err(Error::Winapi)?,
        launch_arguments: arguments,
        dependencies: Vec::new(),
        account_name: None,
        account_password: None,
    };
    // Configuring a restart action requires the right to start the service.
    let access = ServiceAccess::CHANGE_CONFIG | ServiceAccess::START | ServiceAccess::DELETE;
    manager.create_service(&info, access)
}

/// Applies the settings that Windows accepts only for an existing service.
fn set_up(service: &Service) -> windows_service::Result<()> {
    service.set_delayed_auto_start(true)?;
    service.set_failure_actions_on_non_crash_failures(true)?;
    service.update_failure_actions(ServiceFailureActions {
        reset_period: ServiceFailureResetPeriod::Never,
        reboot_msg: None,
        command: None,
        actions: Some(vec![ServiceAction {
            action_type: ServiceActionType::Restart,
            delay: RESTART_DELAY,
        }]),
    })?;
    service
        .set_description("Escrows the recovery keys of this machine's volumes, and encrypts them")
}

/// Stops the service and deletes it. Windows removes it once it has stopped.
///
/// # Errors
/// Fails if the caller is not an administrator, or the service does not exist.
pub(crate) fn uninstall() -> Result<(), CliError> {
    let uninstall = || {
        let manager = ServiceManager::local_computer(None::<&str>, ServiceManagerAccess::CONNECT)?;
        let access = ServiceAccess::STOP | ServiceAccess::DELETE;
        let service = manager.open_service(NAME, access)?;
        match service.stop() {
            Err(Error::Winapi(error))
                if error
                    .raw_os_error()
                    .is_some_and(|code| ALREADY_STOPPING_CODES.contains(&code)) => {}
            stopped => {
                stopped?;
            }
        }
        service.delete()
    };
    uninstall().map_err(|error| failed("removed", &error))
}

fn failed(what: &str, error: &Error) -> CliError {
    CliError::failed(format!("the service can't be {what}: {}", with_causes(error)))
}
