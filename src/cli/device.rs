//! `holdfast device`: manages devices, their volumes and their groups, and sends reports as a
//! device.

use holdfast_client::console::CommandResult;
use holdfast_client::console::{CliError, Exit, Show, TextOutput};
use holdfast_client::views::{DeviceAnswerView, DeviceView, DevicesView};
use holdfast_core::domain::{GroupName, VolumeId};
use holdfast_proto::v1;
use serde::Serialize;

use crate::named::{self, NamedDevice};
use crate::values::guid;
use crate::{Context, device_report, group, join};

/// Number of devices that `holdfast device list` requests per page.
const PAGE_SIZE: u32 = 1000;

/// Subcommands of `holdfast device`.
#[derive(Debug, clap::Subcommand)]
pub enum DeviceCommand {
    /// Show a device and its volumes, without secrets
    ///
    /// Example: `holdfast device show laptop-0042`
    Show {
        /// Device id or host name
        #[arg(value_parser = named::device)]
        device: NamedDevice,
        /// Read the contacted server's local state, which may be out of date
        #[arg(long)]
        stale: bool,
    },
    /// List the devices in your scope, ordered by id
    ///
    /// Example: `holdfast device list --group finance --limit 50`
    List {
        /// List only the devices in this group
        #[arg(long, value_name = "NAME")]
        group: Option<GroupName>,
        /// Maximum number of devices to list; 0 means no limit
        #[arg(long, default_value_t = 0)]
        limit: usize,
        /// Read the contacted server's local state, which may be out of date
        #[arg(long)]
        stale: bool,
    },
    /// Order a device to rotate its recovery keys
    ///
    /// The device rotates them after its next report.
    ///
    /// Example: `holdfast device rotate laptop-0042`
    Rotate {
        /// Device id or host name
        #[arg(value_parser = named::device)]
        device: NamedDevice,
        /// Rotate only the key of this volume
        #[arg(long, value_name = "ID", value_parser = guid::<VolumeId>)]
        volume: Option<VolumeId>,
    },
    /// Match imported devices to enrolled devices by host name, and join them
    ///
    /// Without --yes or --device, the matches are only listed.
    Join(join::JoinArgs),
    /// Revert a join
    ///
    /// Moves the imported keys back to the name under which they were imported.
    Unjoin(join::UnjoinArgs),
    /// Manage the group membership of devices
    #[command(subcommand)]
    Group(group::GroupCommand),
    /// Send a compliance report for a device's volumes, as its agent does
    Report(device_report::ReportArgs),
}

pub async fn run(context: &Context, command: DeviceCommand) -> CommandResult {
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

/// Output of `holdfast device rotate`.
#[derive(Debug, Serialize)]
struct OrderView {
    device_id: String,
    /// False if a rotation had already been ordered.
    changed: bool,
}

impl Show for OrderView {
    fn text_output(&self) -> TextOutput {
        let note = if self.changed { "" } else { " (nothing changed)" };
        TextOutput::new()
            .line(format!("key rotation requested for device {}{note}", self.device_id))
    }
}

async fn list(
    context: &Context,
    group: Option<GroupName>,
    limit: usize,
    stale: bool,
) -> CommandResult {
    let client = context.connection.client()?;
    let mut devices: Vec<DeviceView> = Vec::new();
    let group = group.map(|group| group.to_string()).unwrap_or_default();
    let mut message =
        v1::ListDevicesRequest { page_size: PAGE_SIZE, stale, group, ..Default::default() };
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
