//! The agent as a Windows service: its settings, start and stop in the service control manager.

use std::ffi::OsString;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, Instant};

use holdfast_client::console::{CliError, CommandResult, Exit};
use holdfast_client::with_causes;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use windows_service::service::{
    Service, ServiceAccess, ServiceAction, ServiceActionType, ServiceControl, ServiceControlAccept,
    ServiceExitCode, ServiceFailureActions, ServiceFailureResetPeriod, ServiceState, ServiceStatus,
    ServiceType, SessionChangeParam, SessionChangeReason,
};
use windows_service::service_control_handler::{
    self, ServiceControlHandlerResult, ServiceStatusHandle,
};
use windows_service::service_manager::{ServiceManager, ServiceManagerAccess};
use windows_service::{Error, define_windows_service, service_dispatcher};

use super::record_event;
use crate::platform::windows::events::EventKind;
use crate::state::logins::console_lock::{ConsoleLock, SessionEvent};

const NAME: &str = "holdfast-agent";
/// Time that the service may take to stop. At most one WMI call is in progress, and it can be
/// interrupted at any point.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between checks whether the service has stopped.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Delay before the service is restarted after a failure.
const RESTART_DELAY: Duration = Duration::from_secs(60);

/// The exit code that is reported while the service has not failed.
const NO_ERROR_CODE: u32 = 0;

/// The error code for a program that was not started as a service
/// (`ERROR_FAILED_SERVICE_CONTROLLER_CONNECT`).
const NOT_A_SERVICE: i32 = 1063;
/// The error codes for stopping a service that is not running or is already stopping
/// (`ERROR_SERVICE_NOT_ACTIVE`, `ERROR_SERVICE_CANNOT_ACCEPT_CTRL`).
const ALREADY_STOPPING_CODES: [i32; 2] = [1062, 1061];
/// The error code for starting a service that is running (`ERROR_SERVICE_ALREADY_RUNNING`).
const ALREADY_RUNNING: i32 = 1056;
/// The error code for a service that is not installed (`ERROR_SERVICE_DOES_NOT_EXIST`).
const NOT_INSTALLED: i32 = 1060;
/// The error code for a service setting that the system does not have (`ERROR_INVALID_LEVEL`). Wine
/// returns it; every supported version of Windows has all the settings.
const UNKNOWN_SETTING: i32 = 124;

/// A function that runs the agent until it exits.
type Agent = Box<dyn FnOnce() -> CommandResult + Send>;

/// Windows calls the service entry point without any context, so the function to run must be stored
/// in a static.
static AGENT: Mutex<Option<Agent>> = Mutex::new(None);
/// Whether Windows is running this process as a service, and whether it has requested a stop.
static STATE: LazyLock<watch::Sender<State>> = LazyLock::new(|| watch::Sender::new(State::None));
/// The signal that a user has logged on or off, or that a session has changed in another way.
static SESSION_CHANGED: Notify = Notify::const_new();
static CONSOLE_LOCK: Mutex<ConsoleLock> = Mutex::new(ConsoleLock::new());

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    None,
    Runs,
    Ends,
}

/// Returns true if this process is running as a Windows service.
pub(crate) fn is_running() -> bool {
    *STATE.borrow() != State::None
}

/// Waits until the service control manager requests a stop. Never completes if the agent is not
/// running as a service.
pub(super) async fn told_to_stop() {
    // The result is ignored: `wait_for` fails only if the sender is dropped, and the sender is a
    // static.
    drop(STATE.subscribe().wait_for(|state| *state == State::Ends).await);
}

/// Waits until a session has changed since the last call. Never completes if the agent is not
/// running as a service.
pub(super) async fn session_changed() {
    SESSION_CHANGED.notified().await;
}

/// Returns true if the session at the console has been locked since the service started, and has
/// not been unlocked.
pub(super) fn is_console_locked() -> bool {
    CONSOLE_LOCK.lock().is_locked()
}

fn note_session_change(change: &SessionChangeParam) {
    use SessionChangeReason as Reason;
    let event = match change.reason {
        Reason::SessionLock => SessionEvent::Locked,
        Reason::SessionUnlock => SessionEvent::Unlocked,
        Reason::ConsoleConnect => SessionEvent::Attached,
        Reason::ConsoleDisconnect | Reason::RemoteConnect | Reason::RemoteDisconnect => {
            SessionEvent::Detached
        }
        Reason::SessionLogoff | Reason::SessionTerminate => SessionEvent::Ended,
        Reason::SessionLogon | Reason::SessionCreate | Reason::SessionRemoteControl => return,
    };

    CONSOLE_LOCK.lock().apply(change.notification.session_id, event);
}

/// Runs the agent under the service control manager, or directly if a user started the program.
pub(crate) fn host(work: impl FnOnce() -> CommandResult + Send + 'static) -> CommandResult {
    *AGENT.lock() = Some(Box::new(work));
    match service_dispatcher::start(NAME, service_main) {
        Ok(()) => Ok(Exit::Ok),
        Err(Error::Winapi(error)) if error.raw_os_error() == Some(NOT_A_SERVICE) => run_agent(),
        Err(error) => Err(failed("run", &error)),
    }
}

/// Runs the function that was passed to [`host`], at most once.
fn run_agent() -> CommandResult {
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
    let handle_cell = Arc::new(OnceLock::new());
    let listener_cell = Arc::clone(&handle_cell);

    STATE.send_replace(State::Runs);
    let handle = service_control_handler::register(NAME, move |control| {
        handle_control(control, &listener_cell)
    })?;
    handle_cell.get_or_init(|| handle);
    report_status(handle, ServiceState::Running, NO_ERROR_CODE)?;

    let exit = run_agent().unwrap_or_else(|error| {
        record_event(&EventKind::Fault.with(format!("the agent can't run: {error}")));
        tracing::error!(%error, event = "agent.service_failed", "the agent can't run");
        error.exit()
    });
    report_status(handle, ServiceState::Stopped, exit as u32)
}

/// Handles a request from the service control manager. The cell is empty until the handler is
/// registered.
fn handle_control(
    control: ServiceControl,
    handle_cell: &OnceLock<ServiceStatusHandle>,
) -> ServiceControlHandlerResult {
    match control {
        ServiceControl::Stop | ServiceControl::Shutdown => {
            // Report "stop pending", so that the caller waits instead of seeing a service that is
            // still running.
            if let Some(handle) = handle_cell.get() {
                drop(report_status(*handle, ServiceState::StopPending, NO_ERROR_CODE));
            }
            STATE.send_replace(State::Ends);
            ServiceControlHandlerResult::NoError
        }
        ServiceControl::SessionChange(change) => {
            note_session_change(&change);
            SESSION_CHANGED.notify_one();
            ServiceControlHandlerResult::NoError
        }
        ServiceControl::Interrogate => ServiceControlHandlerResult::NoError,
        _ => ServiceControlHandlerResult::NotImplemented,
    }
}

fn report_status(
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
    let exit_code = if code == NO_ERROR_CODE {
        ServiceExitCode::NO_ERROR
    } else {
        ServiceExitCode::ServiceSpecific(code)
    };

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

/// Applies the settings that an MSI cannot declare reliably: a restart after each failure, and a
/// delayed start, so that the service's prerequisites start first.
pub(crate) fn configure() -> Result<(), CliError> {
    apply_settings().map_err(|error| failed("configured", &error))
}

/// Sets the failure actions and the delayed start of the service.
fn apply_settings() -> windows_service::Result<()> {
    // Configuring a restart action requires the right to start the service.
    let service = open_service(ServiceAccess::CHANGE_CONFIG | ServiceAccess::START)?;
    let restart = ServiceAction { action_type: ServiceActionType::Restart, delay: RESTART_DELAY };
    service.update_failure_actions(ServiceFailureActions {
        reset_period: ServiceFailureResetPeriod::Never,
        reboot_msg: None,
        command: None,
        actions: Some(vec![restart]),
    })?;

    service
        .set_failure_actions_on_non_crash_failures(true)
        .or_else(|error| ignore_codes(&[UNKNOWN_SETTING], error))?;
    service.set_delayed_auto_start(true).or_else(|error| ignore_codes(&[UNKNOWN_SETTING], error))
}

/// Starts the service, or restarts it if `restart` is set. Returns false if it is not installed.
pub(crate) fn start_service(restart: bool) -> Result<bool, CliError> {
    match request_start(restart) {
        Ok(()) => Ok(true),
        Err(Error::Winapi(error)) if error.raw_os_error() == Some(NOT_INSTALLED) => Ok(false),
        Err(error) => Err(failed("started", &error)),
    }
}

/// Asks the service control manager to start the service, after a stop if `restart` is set.
fn request_start(restart: bool) -> windows_service::Result<()> {
    let service =
        open_service(ServiceAccess::START | ServiceAccess::STOP | ServiceAccess::QUERY_STATUS)?;
    if restart {
        stop_and_wait(&service)?;
    }

    service.start::<&str>(&[]).or_else(|error| ignore_codes(&[ALREADY_RUNNING], error))
}

/// Asks the service to stop, and waits until it has stopped.
fn stop_and_wait(service: &Service) -> windows_service::Result<()> {
    if let Err(error) = service.stop() {
        ignore_codes(&ALREADY_STOPPING_CODES, error)?;
    }

    let deadline = Instant::now() + STOP_TIMEOUT;
    while service.query_status()?.current_state != ServiceState::Stopped {
        if Instant::now() >= deadline {
            return Err(Error::Winapi(std::io::ErrorKind::TimedOut.into()));
        }
        std::thread::sleep(STOP_POLL_INTERVAL);
    }
    Ok(())
}

fn open_service(access: ServiceAccess) -> windows_service::Result<Service> {
    let manager = ServiceManager::local_computer(None::<&str>, ServiceManagerAccess::CONNECT)?;
    manager.open_service(NAME, access)
}

/// Treats the errors with these codes as success.
fn ignore_codes(codes: &[i32], error: Error) -> windows_service::Result<()> {
    match error {
        Error::Winapi(error) if error.raw_os_error().is_some_and(|code| codes.contains(&code)) => {
            Ok(())
        }
        error => Err(error),
    }
}

fn failed(action: &str, error: &Error) -> CliError {
    CliError::failed(format!("the service can't be {action}: {}", with_causes(error)))
}
