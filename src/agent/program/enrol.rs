//! `holdfast-agent enrol`: obtains the device's certificate.

use std::path::PathBuf;

use holdfast_client::console::{CliError, CommandResult, Exit, Show, TextOutput, time};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::domain::DeviceId;
use serde::Serialize;

use super::Context;
use crate::control;
use crate::engine::ControlRequest;
use crate::enrolment::{certificate, enrol, read_token};
use crate::machine::Machine;
use crate::platform;

/// Arguments of `enrol`.
#[derive(Debug, clap::Args)]
pub(super) struct EnrolArgs {
    /// File with the enrolment token from an administrator; defaults to token_file in the
    /// configuration
    #[arg(id = "enrol-token-file", long = "token", value_name = "FILE")]
    token: Option<PathBuf>,
    /// Enrol even if the device has a valid certificate, or another machine has enrolled with its
    /// id
    #[arg(long)]
    again: bool,
}

/// The output of `holdfast-agent enrol`: the device id, the certificate's expiry, and whether the
/// device had enrolled before.
#[derive(Debug, Serialize)]
struct EnrolledView {
    device: DeviceId,
    not_after_ms: u64,
    /// True if the device had enrolled before.
    again: bool,
}

impl Show for EnrolledView {
    fn text_output(&self) -> TextOutput {
        let sheet = TextOutput::new().key_values([
            ("device", self.device.to_string()),
            ("valid until", time(self.not_after_ms)),
        ]);
        if self.again {
            sheet.line(
                "This device had enrolled before; that is recorded. If it was not reinstalled, another machine may use its id.",
            )
        } else {
            sheet
        }
    }
}

pub(super) async fn run(context: &Context, args: EnrolArgs) -> CommandResult {
    let config = &context.config;
    let machine_info = platform::machine().map_err(|error| CliError::failed(error.to_string()))?;
    let machine = Machine::identify(config, &machine_info)
        .map_err(|error| CliError::usage(error.to_string()))?;
    if let Some(why) = machine.identity_conflict().filter(|_| !args.again) {
        return Err(CliError::new(Exit::Conflict, why));
    }
    let now = SystemClock.now();
    let known = certificate(config, &machine)?.filter(|known| now < known.not_after);
    if let Some(known) = known.filter(|_| !args.again) {
        let until = time(known.not_after.as_millis());
        let what = format!(
            "the device {} is enrolled until {until}, and renews its certificate automatically; use --again to re-enrol it",
            machine.device
        );
        return Err(CliError::new(Exit::Conflict, what));
    }
    let path = args.token.as_ref().or(config.token_file.as_ref());
    let path = path.ok_or_else(|| CliError::usage("give --token, or set token_file"))?;
    let (machine, got) = enrol(config, &machine, &read_token(path)?).await?;
    // Wake up a running agent, which has been waiting for the certificate.
    if let Err(error) = control::send_request(&config.socket, &ControlRequest::Look, None).await {
        context
            .printer
            .progress(format!("the running agent will pick up the certificate later: {error}"));
    }
    let again = got.re_enrolled;
    let view = EnrolledView { device: machine.device, not_after_ms: got.not_after_ms, again };
    context.printer.print(&view)?;
    Ok(Exit::Ok)
}
