//! `holdfast device dismiss-findings`: dismisses the findings that a later report of the agent
//! cannot clear.

use holdfast_client::console::{CommandResult, Exit, Show, TextOutput};
use holdfast_core::domain::VolumeId;
use serde::Serialize;

use crate::Context;
use crate::devices::named::{self, NamedDevice};
use crate::values::guid;

/// Arguments of `holdfast device dismiss-findings`.
#[derive(Debug, clap::Args)]
pub struct DismissArgs {
    /// Device id or host name
    #[arg(value_parser = named::device)]
    device: NamedDevice,
    /// Dismiss only the findings of this volume
    #[arg(long, value_name = "ID", value_parser = guid::<VolumeId>)]
    volume: Option<VolumeId>,
    /// Reason for the audit log
    #[arg(long, value_name = "TEXT")]
    reason: String,
}

/// Output of `holdfast device dismiss-findings`.
#[derive(Debug, Serialize)]
struct DismissalView {
    device_id: String,
    /// False if there was no finding that can be dismissed.
    changed: bool,
}

impl Show for DismissalView {
    fn text_output(&self) -> TextOutput {
        let device = &self.device_id;
        let message = if self.changed {
            format!("dismissed the findings of device {device} that its agent cannot see")
        } else {
            format!(
                "device {device} has no finding that can be dismissed: one that its agent still \
                         sees needs a repair or an exemption"
            )
        };
        TextOutput::new().line(message)
    }
}

pub(super) async fn dismiss(context: &Context, args: DismissArgs) -> CommandResult {
    let client = context.connection.client()?;
    let device = args.device.id(&client).await?;
    let changed = client.dismiss_findings(device, args.volume, &args.reason).await?;

    context.printer.print(&DismissalView { device_id: device.to_string(), changed })?;
    Ok(Exit::Ok)
}
