//! The agent as a Windows service: how the service control manager installs, starts and stops it.

use std::ffi::OsString;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use holdfast_client::console::{CliError, Done, Exit};
use holdfast_client::with_causes;
use holdfast_core::telemetry::LogFormat;
use parking_lot::Mutex;
use tokio::sync::watch;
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

/// What the service control manager calls it.
const NAME: &str = "holdfast-agent";
/// How long it may take to stop. What is under way is a call of WMI at most, and can be cut off anywhere.
const STOPS_WITHIN: Duration = Duration::from_secs(20);
/// Pause before it is started again after it has failed.
const RESTARTS_AFTER: Duration = Duration::from_secs(60);

/// What Windows answers to a program that it has not started as a service (`ERROR_FAILED_SERVICE_CONTROLLER_CONNECT`).
const NOT_A_SERVICE: i32 = 1063;
/// What it answers to who stops a service that does not run, or is just being stopped (`ERROR_SERVICE_NOT_ACTIVE`,
/// `ERROR_SERVICE_CANNOT_ACCEPT_CTRL`).
const STOPS_ANYHOW: [i32; 2] = [1062, 1061];

/// The agent, until it ends.
type Agent = Box<dyn FnOnce() -> Done + Send>;

/// Windows calls a function without telling it anything, so that what it is to do has to lie here.
static AGENT: Mutex<Option<Agent>> = Mutex::new(None);
/// How the service stands: whether Windows runs it, and whether it is to end.
static STATE: LazyLock<watch::Sender<State>> = LazyLock::new(|| watch::Sender::new(State::None));

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    None,
    Runs,
    Ends,
}

/// Whether this process is a service that Windows runs.
pub(super) fn is_running() -> bool {
    *STATE.borrow() != State::None
}

/// Waits until the service control manager wants the agent to end; for ever, if it does not run it.
pub(super) async fn told_to_stop() {
    // The other end is never dropped.
    drop(STATE.subscribe().wait_for(|state| *state == State::Ends).await);
}

/// Runs the agent as the service control manager wants it, or at once if a person has started this program and not the manager.
pub(crate) fn host(work: impl FnOnce() -> Done + Send + 'static) -> Done {
    *AGENT.lock() = Some(Box::new(work));
    match service_dispatcher::start(NAME, service_main) {
        Ok(()) => Ok(Exit::Ok),
        Err(Error::Winapi(error)) if error.raw_os_error() == Some(NOT_A_SERVICE) => work_now(),
        Err(error) => Err(failed("run", &error)),
    }
}

/// What [`host`] was given, once.
fn work_now() -> Done {
    let agent = AGENT.lock().take();
    agent.map_or(Ok(Exit::Ok), |agent| agent())
}

define_windows_service!(service_main, serve);

fn serve(_: Vec<OsString>) {
    // There is no one to tell but the log: without a status the service control manager takes it for dead.
    if let Err(error) = serve_until_stopped() {
        tracing::error!(error = with_causes(&error), "the service's status can't be reported");
    }
}

fn serve_until_stopped() -> windows_service::Result<()> {
    let known = Arc::new(OnceLock::new());
    let own = Arc::clone(&known);
    let listen = move |control| match control {
        ServiceControl::Stop | ServiceControl::Shutdown => {
            // Whoever stops it is told to wait, and not that it goes on.
            if let Some(handle) = own.get() {
                drop(report(*handle, ServiceState::StopPending, 0));
            }
            STATE.send_replace(State::Ends);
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
        // A fault of the configuration comes before the log that it names.
        drop(log_to_files(STATE_DIR.as_ref(), LogFormat::Text, "info"));
        tracing::error!(%error, "the agent can't run");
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
        ServiceState::Running => ServiceControlAccept::STOP | ServiceControlAccept::SHUTDOWN,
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
        wait_hint: STOPS_WITHIN,
        process_id: None,
    })
}

/// Installs this program as a service that starts with Windows, after what has to be there first, and runs as the system itself: only
/// administrators may ask BitLocker. If that fails, there is no service.
///
/// # Errors
/// If the caller is no administrator, or there is such a service.
pub(crate) fn install(arguments: Vec<OsString>) -> Result<(), CliError> {
    let service = create(arguments).map_err(|error| failed("installed", &error))?;
    set_up(&service).map_err(|error| {
        let mut why = failed("installed", &error);
        // It would start without its restarts, and stand in the way of the next attempt.
        if let Err(error) = service.delete() {
            let left = with_causes(&error);
            why.add(format!("it is there in part, and can't be taken back ({left}): remove it (holdfast-agent service uninstall)"));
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
    // Who lets a service be restarted has to be allowed to start it.
    let access = ServiceAccess::CHANGE_CONFIG | ServiceAccess::START | ServiceAccess::DELETE;
    manager.create_service(&info, access)
}

/// What Windows takes only of a service that is there.
fn set_up(service: &Service) -> windows_service::Result<()> {
    service.set_delayed_auto_start(true)?;
    service.set_failure_actions_on_non_crash_failures(true)?;
    service.update_failure_actions(ServiceFailureActions {
        reset_period: ServiceFailureResetPeriod::Never,
        reboot_msg: None,
        command: None,
        actions: Some(vec![ServiceAction {
            action_type: ServiceActionType::Restart,
            delay: RESTARTS_AFTER,
        }]),
    })?;
    service
        .set_description("Escrows the recovery keys of this machine's volumes, and encrypts them")
}

/// Stops the service and removes it. Windows forgets it when it has stopped.
///
/// # Errors
/// If the caller is no administrator, or there is no such service.
pub(crate) fn uninstall() -> Result<(), CliError> {
    let uninstall = || {
        let manager = ServiceManager::local_computer(None::<&str>, ServiceManagerAccess::CONNECT)?;
        let access = ServiceAccess::STOP | ServiceAccess::DELETE;
        let service = manager.open_service(NAME, access)?;
        match service.stop() {
            Err(Error::Winapi(error))
                if error.raw_os_error().is_some_and(|code| STOPS_ANYHOW.contains(&code)) => {}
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
