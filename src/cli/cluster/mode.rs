//! `holdfast cluster mode`: standard mode and two-person mode.

use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use holdfast_client::Client;
use holdfast_client::console::{CliError, CommandResult, Exit, Show, TextOutput};
use holdfast_core::domain::Mode;
use serde::Serialize;

use crate::Context;

/// Arguments of `holdfast cluster mode`.
#[derive(Debug, clap::Args)]
pub struct ModeArgs {
    /// Mode to switch to
    #[arg(
        value_parser = PossibleValuesParser::new(
            [Mode::Standard, Mode::TwoPerson].map(Mode::as_str)
        )
        .map(|name| Mode::from_flag(name == Mode::TwoPerson.as_str()))
    )]
    mode: Option<Mode>,
}

pub(super) async fn run(context: &Context, client: &Client, args: ModeArgs) -> CommandResult {
    if let Some(mode) = args.mode
        && let Err(error) = client.set_mode(mode).await
    {
        let is_pending = error.is_pending();
        let mut error = CliError::from(error);
        if is_pending {
            error.add_advice(describe_guarantee(mode).to_owned());
        }
        return Err(error);
    }

    let mode = Mode::from_flag(client.disclosure_status().await?.two_person_mode);
    context.printer.print(&ModeView { mode })?;
    Ok(Exit::Ok)
}

const fn describe_guarantee(mode: Mode) -> &'static str {
    match mode {
        Mode::Standard => {
            "standard mode protects against mistakes and records what happens, but does not stop \
             an administrator"
        }
        Mode::TwoPerson => {
            "two-person mode stops a single administrator, but does not bind the holders of the \
             root key or of the CA keys"
        }
    }
}

#[derive(Debug, Serialize)]
struct ModeView {
    mode: Mode,
}

impl Show for ModeView {
    fn text_output(&self) -> TextOutput {
        TextOutput::new()
            .line(format!("the cluster is in {} mode", self.mode))
            .line(describe_guarantee(self.mode))
    }
}
