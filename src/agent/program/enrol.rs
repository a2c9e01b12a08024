//! `holdfast-agent enrol`: the device gets its certificate.

use std::path::PathBuf;

use holdfast_client::console::{CliError, Done, Exit, Sheet, Show, time};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::domain::DeviceId;
use serde::Serialize;

use super::Context;
use crate::control;
use crate::engine::Order;
use crate::enrolment::{certificate, enrol, read_token};
use crate::machine::Machine;
use crate::platform;

/// What to enrol with.
#[derive(Debug, clap::Args)]
pub(super) struct EnrolArgs {
    /// File with the token that an administrator issued; token_file of the configuration if left out
    #[arg(id = "enrol-token-file", long = "token", value_name = "FILE")]
    token: Option<PathBuf>,
    /// Enrol even if the device has a valid certificate, or another machine has enrolled with its id
    #[arg(long)]
    again: bool,
}

/// A device that has enrolled.
#[derive(Debug, Serialize)]
struct EnrolledView {
    device: DeviceId,
    not_after_ms: u64,
    /// Whether the device had enrolled before.
    again: bool,
}

impl Show for EnrolledView {
    fn sheet(&self) -> Sheet {
        let sheet = Sheet::new()
            .facts([("device", self.device.to_string()), ("valid until", time(self.not_after_ms))]);
        if self.again {
            sheet.line(
                "This device had enrolled before; that is recorded. If it was not set up anew, another machine may use its id.",
            )
        } else {
            sheet
        }
    }
}

pub(super) async fn run(context: &Context, args: EnrolArgs) -> Done {
    let config = &context.config;
    let facts = platform::machine().map_err(|error| CliError::failed(error.to_string()))?;
    let machine =
        Machine::identify(config, &facts).map_err(|error| CliError::usage(error.to_string()))?;
    if let Some(why) = machine.double().filter(|_| !args.again) {
        return Err(CliError::new(Exit::Conflict, why));
    }
    let now = SystemClock.now();
    let known = certificate(config, &machine)?.filter(|known| now < known.not_after);
    if let Some(known) = known.filter(|_| !args.again) {
        let until = time(known.not_after.as_millis());
        let what = format!(
            "the device {} is enrolled until {until}, and renews its certificate by itself; --again enrols it anew",
            machine.device
        );
        return Err(CliError::new(Exit::Conflict, what));
    }
    let path = args.token.as_ref().or(config.token_file.as_ref());
    let path = path.ok_or_else(|| CliError::usage("give --token, or set token_file"))?;
    let (machine, got) = enrol(config, &machine, &read_token(path)?).await?;
    // An agent that runs has waited for this.
    if let Err(error) = control::ask(&config.socket, &Order::Look, None).await {
        context.printer.progress(format!("the agent that runs will notice it later: {error}"));
    }
    let again = got.again;
    let view = EnrolledView { device: machine.device, not_after_ms: got.not_after_ms, again };
    context.printer.print(&view)?;
    Ok(Exit::Ok)
}
