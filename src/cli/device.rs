//! `holdfast device`: devices, their volumes and groups, and reporting as one of them.

use holdfast_client::console::Done;
use holdfast_client::console::{CliError, Exit, Sheet, Show};
use holdfast_client::views::{DeviceAnswerView, DeviceView, DevicesView};
use holdfast_core::domain::{GroupName, VolumeId};
use holdfast_proto::v1;
use serde::Serialize;

use crate::named::{self, NamedDevice};
use crate::values::guid;
use crate::{Context, device_report, group, join};

/// Devices on one page of a listing.
const PAGE: u32 = 1000;

/// What to do with devices.
#[derive(Debug, clap::Subcommand)]
pub enum DeviceCommand {
    /// Show a device and its volumes, without secrets
    Show {
        /// The device: its id or host name
        #[arg(value_parser = named::device)]
        device: NamedDevice,
        /// Read the state of the called node, without asking the others whether it is current
        #[arg(long)]
        stale: bool,
    },
    /// List all devices that your grants reach, in the order of their ids
    List {
        /// Only those of this group
        #[arg(long, value_name = "NAME")]
        group: Option<GroupName>,
        /// At most so many; 0 for all
        #[arg(long, default_value_t = 0)]
        limit: usize,
        /// Read the state of the called node, without asking the others whether it is current
        #[arg(long)]
        stale: bool,
    },
    /// Order a device to replace its recovery keys; it does so after its next report
    Rotate {
        /// The device: its id or host name
        #[arg(value_parser = named::device)]
        device: NamedDevice,
        /// Only the key of this volume
        #[arg(long, value_name = "ID", value_parser = guid::<VolumeId>)]
        volume: Option<VolumeId>,
    },
    /// List imported devices that an agent of the same name may be, or say that they are the same
    Join(join::JoinArgs),
    /// Revert a join: move imported keys back to the name that they were imported under
    Unjoin(join::UnjoinArgs),
    /// Put devices into groups, take them out, and show which they are in
    #[command(subcommand)]
    Group(group::GroupCommand),
    /// Report the compliance of a device's volumes, as its agent does
    Report(device_report::ReportArgs),
}

pub async fn run(context: &Context, command: DeviceCommand) -> Done {
    match command {
        DeviceCommand::Show { device, stale } => {
            let client = context.connection.client()?;
            let answer = client.device(device.id(&client).await?, stale).await?;
            let device = answer
                .device
                .ok_or_else(|| CliError::failed("the server's answer holds no device"))?;
            context.printer.print(&DeviceAnswerView {
                device: device.into(),
                applied_index: answer.applied_index,
                age_ms: answer.age_ms,
            })?;
            Ok(Exit::Ok)
        }
        DeviceCommand::List { group, limit, stale } => list(context, group, limit, stale).await,
        DeviceCommand::Rotate { device, volume } => {
            let client = context.connection.client()?;
            let device = device.id(&client).await?;
            let changed = client.order_rotation(device, volume).await?;
            context.printer.print(&OrderView { device_id: device.to_string(), changed })?;
            Ok(Exit::Ok)
        }
        DeviceCommand::Join(args) => join::run(context, args).await,
        DeviceCommand::Unjoin(args) => join::unjoin(context, args).await,
        DeviceCommand::Group(command) => group::run(context, command).await,
        DeviceCommand::Report(args) => device_report::run(context, args).await,
    }
}

/// New keys are ordered.
#[derive(Debug, Serialize)]
struct OrderView {
    device_id: String,
    /// Whether this call ordered them.
    changed: bool,
}

impl Show for OrderView {
    fn sheet(&self) -> Sheet {
        let note = if self.changed { "" } else { " (as it was before)" };
        Sheet::new().line(format!("{} is to escrow new recovery keys{note}", self.device_id))
    }
}

async fn list(context: &Context, group: Option<GroupName>, limit: usize, stale: bool) -> Done {
    let client = context.connection.client()?;
    let mut devices: Vec<DeviceView> = Vec::new();
    let group = group.map(|group| group.to_string()).unwrap_or_default();
    let mut message =
        v1::ListDevicesRequest { page_size: PAGE, stale, group, ..Default::default() };
    loop {
        let page = client.devices_page(message.clone()).await?;
        devices.extend(page.devices.into_iter().map(DeviceView::from));
        message.page_token = page.next_page_token;
        if message.page_token.is_empty() || (limit > 0 && devices.len() >= limit) {
            break;
        }
    }
    if limit > 0 {
        devices.truncate(limit);
    }
    context.printer.print(&DevicesView { devices })?;
    Ok(Exit::Ok)
}
