//! `holdfast device end-inheritance` and `end-claim`: end restrictions that come from another
//! device.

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
    let description = format!("the inheritance of restrictions through {} has ended", args.volume);
    context.printer.print(&ChangedView { what: description, changed: true })?;
    Ok(Exit::Ok)
}

/// Arguments of `holdfast device end-claim`.
#[derive(Debug, clap::Args)]
pub struct EndClaimArgs {
    /// Id or host name of the device that does not have the disks
    #[arg(value_parser = named::device)]
    claimant: NamedDevice,
    /// Id or host name of the device whose keys it claims
    #[arg(long, value_parser = named::device, required_unless_present = "all_devices")]
    device: Option<NamedDevice>,
    /// End its claims to the keys of all other devices, including its own earlier records
    #[arg(long, conflicts_with = "device")]
    all_devices: bool,
}

pub(crate) async fn end_claim(context: &Context, args: EndClaimArgs) -> CommandResult {
    let client = context.connection.client()?;
    let claimant = args.claimant.id(&client).await?;
    let device = match &args.device {
        Some(device) => Some(device.id(&client).await?),
        None => None,
    };

    let changed = client.end_claim(claimant, device).await?;
    let owner = device.map_or_else(|| "another device".to_owned(), |id| format!("device {id}"));
    let description = format!("device {claimant} holds no key of {owner}");
    context.printer.print(&ChangedView { what: description, changed })?;
    Ok(Exit::Ok)
}
