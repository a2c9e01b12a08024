//! `holdfast-agent enrol`: sets up the device from a set-up file.

use std::path::PathBuf;

use holdfast_client::console::{CliError, CommandResult, Exit, Show, TextOutput, time};
use holdfast_client::{ErrorKind, ErrorReason};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::domain::DeviceId;
use holdfast_core::fs::private::{create_private_dir, replace_private};
use serde::Serialize;

use super::Context;
use super::setup::StagedSetup;
use crate::config::{Config, Sources};
use crate::platform;
use crate::platform::machine::Machine;
use crate::servers::enrolment::{
    EnrolmentError, certificate, enrol, pending_setup_path, renew_expired,
};
use crate::service::control;
use crate::service::engine::ControlRequest;

/// Arguments of `enrol`.
#[derive(Debug, clap::Args)]
pub(super) struct EnrolArgs {
    /// Set-up file from `holdfast token create`, or - for standard input
    #[arg(id = "setup-file", value_name = "FILE")]
    file: PathBuf,
    /// Enrol as a new device even if this machine is enrolled
    #[arg(long)]
    again: bool,
    /// Leave the enrolment to the next start of the service, as is needed for a disk image
    #[arg(long, conflicts_with = "again")]
    defer: bool,
    #[arg(skip)]
    setup: Option<Box<StagedSetup>>,
}

impl EnrolArgs {
    /// Reads the set-up file, and adds its settings to `sources`. This must precede loading the
    /// configuration, because a new device may have no other settings.
    pub(super) fn prepare(&mut self, sources: &mut Sources) -> Result<(), CliError> {
        self.setup = Some(Box::new(StagedSetup::read(&self.file, sources)?));
        Ok(())
    }
}

/// The state of the device's enrolment after the command.
#[derive(Debug, Serialize)]
#[serde(tag = "enrolment", rename_all = "snake_case")]
enum Outcome {
    /// The command has obtained a certificate.
    Enrolled { device: DeviceId, not_after_ms: u64 },
    /// The device was enrolled before the command, so the token was not used.
    AlreadyEnrolled { device: DeviceId, not_after_ms: u64 },
    /// The service will enrol the device.
    Pending { reason: String },
}

/// The output of `holdfast-agent enrol`.
#[derive(Debug, Serialize)]
struct SetupView {
    #[serde(flatten)]
    outcome: Outcome,
    /// True if the command changed a file, for configuration management.
    changed: bool,
    service_running: bool,
}

impl Show for SetupView {
    fn text_output(&self) -> TextOutput {
        let describe_certificate = |device: &DeviceId, until: &u64| {
            TextOutput::new()
                .key_values([("device", device.to_string()), ("valid until", time(*until))])
        };

        let output = match &self.outcome {
            Outcome::Enrolled { device, not_after_ms } => {
                describe_certificate(device, not_after_ms)
            }
            Outcome::AlreadyEnrolled { device, not_after_ms } => {
                describe_certificate(device, not_after_ms).line(
                    "This device is enrolled already, so the token was not used (see --again).",
                )
            }
            Outcome::Pending { reason } => {
                TextOutput::new().line(format!("The device is not enrolled yet: {reason}")).line(
                    "The service enrols it as soon as it reaches a server. The token must still \
                     be valid then.",
                )
            }
        };

        if self.service_running {
            output.line("The service is running. Its state: holdfast-agent status")
        } else {
            output.line("The service is not running yet.")
        }
    }
}

pub(super) async fn run(context: &Context, args: EnrolArgs) -> CommandResult {
    let config = &context.config;
    let setup = args.setup.ok_or_else(|| CliError::usage("give a set-up file"))?;

    // In a chroot, leave the enrolment to the service. An installer may not yet have given the
    // system the machine id with which it will boot, and the chroot may be an image for other
    // machines.
    let deferred = args.defer || (setup.is_for_service() && platform::is_chroot());
    if deferred && args.again {
        return Err(CliError::usage("--again: run it in the booted system"));
    }

    let outcome = if deferred {
        refuse_other_cluster(config, &setup)?;
        Outcome::Pending { reason: "that is left to the next start of the service".to_owned() }
    } else {
        enrol_now(config, &setup, args.again).await?
    };

    // `changed` becomes true if any of the following steps changes something.
    let mut changed = setup.commit(config)?;
    let is_pending = matches!(outcome, Outcome::Pending { .. });
    let is_new = matches!(outcome, Outcome::Enrolled { .. });
    if is_pending || (is_new && setup.is_for_service()) {
        changed |= leave_for_service(config, &setup)?;
    }
    changed |= is_new;

    let service_running = if setup.is_for_service() {
        changed |= platform::enable_service()?;
        if deferred { false } else { platform::start_service(changed)? }
    } else {
        wake_up_agent(context).await
    };

    context.printer.print(&SetupView { outcome, changed, service_running })?;
    Ok(Exit::Ok)
}

/// Fails if the device has a certificate and the set-up file would replace all CAs that it trusts.
pub(super) fn refuse_other_cluster(config: &Config, setup: &StagedSetup) -> Result<(), CliError> {
    if setup.changes_ca() && crate::servers::enrolment::cluster(config).is_some() {
        let problem = "node_ca: this device is enrolled under another CA, so the set-up file is \
             for another cluster or out of date. To move the device to that cluster, use --again";
        return Err(CliError::new(Exit::Conflict, problem));
    }
    Ok(())
}

async fn enrol_now(config: &Config, setup: &StagedSetup, again: bool) -> Result<Outcome, CliError> {
    let machine_info = platform::machine().map_err(|error| CliError::failed(error.to_string()))?;
    let machine = Machine::identify(config, &machine_info);

    let mut existing_certificate = None;
    if !again {
        refuse_other_cluster(config, setup)?;
        existing_certificate = certificate(config, &machine)?;
    }

    let enrolment = async {
        if let Some(certificate) = existing_certificate {
            let device = certificate.device;
            if SystemClock.now() < certificate.not_after {
                let not_after_ms = certificate.not_after.as_millis();
                return Ok(Outcome::AlreadyEnrolled { device, not_after_ms });
            }

            // The certificate has expired. Try to renew it first, because enrolling with the token
            // would create a new device. Enrol only if the servers refuse the renewal for good.
            match renew_expired(config, &certificate).await {
                Ok(renewal) => {
                    let not_after_ms = renewal.not_after_ms;
                    return Ok(Outcome::AlreadyEnrolled { device, not_after_ms });
                }
                Err(error) if !is_final_refusal(&error) => return Err(error),
                Err(_) => {}
            }
        }

        let (_, issued) = enrol(config, &machine, &setup.file.token).await?;
        Ok(Outcome::Enrolled { device: issued.device, not_after_ms: issued.not_after_ms })
    };

    match enrolment.await {
        // If no server is available, leave the enrolment to the service. That is not possible with
        // `--again`, because the service does not enrol a device that has a certificate.
        Err(error) if is_unavailable(&error) && !again => {
            Ok(Outcome::Pending { reason: error.to_string() })
        }
        outcome => Ok(outcome?),
    }
}

fn is_unavailable(error: &EnrolmentError) -> bool {
    matches!(error, EnrolmentError::Servers(error) if error.kind() == ErrorKind::Unavailable)
}

/// Returns true if the servers have refused a renewal for good. A refusal because the certificate
/// has not expired does not count: it only shows that the local clock is ahead.
fn is_final_refusal(error: &EnrolmentError) -> bool {
    let is_refusal = matches!(
        error,
        EnrolmentError::Servers(error @ holdfast_client::ClientError::Refused(_))
            if !error.has_reason(ErrorReason::CertificateNotExpired)
    );
    is_refusal && !is_unavailable(error)
}

/// Stores the set-up file for the service. Returns false if the same file is there already.
fn leave_for_service(config: &Config, setup: &StagedSetup) -> Result<bool, CliError> {
    let path = pending_setup_path(&config.state_dir);
    let text = setup.file.expose_text();
    if std::fs::read(&path).is_ok_and(|stored| stored == text.as_bytes()) {
        return Ok(false);
    }

    create_private_dir(&config.state_dir)
        .and_then(|()| replace_private(&path, text.as_bytes()))
        .map_err(|error| CliError::failed(error.to_string()))?;
    Ok(true)
}

/// Wakes up an agent that runs with this configuration. Returns false if there is none.
async fn wake_up_agent(context: &Context) -> bool {
    match control::send_request(&context.config.socket, &ControlRequest::Reconcile, None).await {
        Ok(answer) => answer.is_some(),
        Err(error) => {
            let note = format!("the running agent will pick up the certificate later: {error}");
            context.printer.progress(note);
            true
        }
    }
}
