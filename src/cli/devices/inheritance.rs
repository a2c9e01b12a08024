//! `holdfast device end-inheritance`: ends the restrictions that followed a disk to a device.

use holdfast_client::console::{CommandResult, Exit};
use holdfast_client::views::ChangedView;
use holdfast_core::domain::VolumeId;

use crate::Context;
use crate::devices::named::{self, NamedDevice};
use crate::values::guid;

/// Arguments of `holdfast device end-inheritance`.
#[derive(Debug, clap::Args)]
pub struct EndArgs {
    /// Id of the volume through which the restrictions are inherited
    #[arg(value_parser = guid::<VolumeId>)]
    volume: VolumeId,
    /// Id or host name of the device that inherits them
    #[arg(long, value_parser = named::device, required_unless_present = "all_devices")]
    device: Option<NamedDevice>,
    /// Declare the volume id to be that of a cloned image
    ///
    /// No device inherits restrictions through it, now or later. This cannot be undone.
    #[arg(long, conflicts_with = "device")]
    all_devices: bool,
}

pub(crate) async fn end(context: &Context, args: EndArgs) -> CommandResult {
    let client = context.connection.client()?;
    let device = match &args.device {
        Some(device) => Some(device.id(&client).await?),
        None => None,
    };
    client.end_inheritance(args.volume, device).await?;
    let what = format!("the inheritance of restrictions through {} has ended", args.volume);
    context.printer.print(&ChangedView { what, changed: true })?;
    Ok(Exit::Ok)
}
