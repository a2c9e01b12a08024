//! `holdfast device revoke-binding`, and the effect of a device's state on its bindings.

use holdfast_client::Client;
use holdfast_client::console::{CommandResult, Exit, Show, TextOutput};
use holdfast_core::domain::{BindingId, DeviceId};
use serde::Serialize;

use crate::Context;
use crate::devices::named::{self, NamedDevice};

/// Arguments of `holdfast device revoke-binding`.
#[derive(Debug, clap::Args)]
pub struct RevokeArgs {
    /// Device id or host name
    #[arg(value_parser = named::device)]
    device: NamedDevice,
    /// Revoke only this binding; `holdfast device show` lists the ids
    #[arg(long, value_name = "ID")]
    binding: Option<BindingId>,
}

/// Output of `holdfast device revoke-binding`.
#[derive(Debug, Serialize)]
struct RevocationView {
    device_id: String,
    /// `None` for all bindings of the device.
    binding_id: Option<String>,
    /// False if there was nothing to revoke.
    changed: bool,
}

impl Show for RevocationView {
    fn text_output(&self) -> TextOutput {
        let device = &self.device_id;
        let output = TextOutput::new();
        if !self.changed {
            return output.line(format!("there was nothing to revoke for device {device}"));
        }

        let bindings = match &self.binding_id {
            Some(id) => format!("binding {id}"),
            None => "all bindings".to_owned(),
        };
        output
            .line(format!("revoked {bindings} of device {device}"))
            .line("A running agent creates a new binding while the device may use network unlock.")
    }
}

pub(super) async fn revoke(context: &Context, args: RevokeArgs) -> CommandResult {
    let client = context.connection.client()?;
    let device = args.device.id(&client).await?;
    let changed = client.revoke_binding(device, args.binding).await?;

    let binding_id = args.binding.map(|id| id.to_string());
    context.printer.print(&RevocationView {
        device_id: device.to_string(),
        binding_id,
        changed,
    })?;

    crate::warn_of_stranded_machines(context.printer, &client).await;
    Ok(Exit::Ok)
}

/// Prints what a change of the device's state means for its bindings, if it has any.
pub(super) async fn print_notes(context: &Context, client: &Client, device: DeviceId) {
    let stale = false;
    match client.device(device, stale).await {
        Ok(response) => {
            if let Some(unlock) = response.network_unlock
                && !unlock.bindings.is_empty()
                && !unlock.notes.is_empty()
            {
                context.printer.progress(format!("Network unlock: {}", unlock.notes.join("\n")));
            }
        }
        Err(error) => context
            .printer
            .progress(format!("the change was applied, but the device could not be read: {error}")),
    }
}
