//! `holdfast device group`: which groups devices are in. Grants may be limited to them.

use holdfast_client::Client;
use holdfast_client::console::Done;
use holdfast_client::console::{CliError, Exit, Sheet, Show};
use holdfast_core::domain::GroupName;
use serde::Serialize;

use crate::Context;
use crate::named::{self, NamedDevice};

/// What to do with groups of devices.
#[derive(Debug, clap::Subcommand)]
pub enum GroupCommand {
    /// Put devices into a group, also devices that have not called yet
    Add(GroupArgs),
    /// Take devices out of a group, whether an administrator or an enrolment put them there
    Remove(GroupArgs),
    /// Show the groups of a device, also of one that has not called yet
    List {
        /// The device: its id, or its host name if it has called
        #[arg(value_parser = named::device)]
        device: NamedDevice,
    },
}

/// A group and some devices.
#[derive(Debug, clap::Args)]
pub struct GroupArgs {
    /// Name of the group: 1 to 64 letters, digits and any of . - _
    group: GroupName,
    /// The devices: their ids, or their host names if they have called
    #[arg(required = true, value_parser = named::device)]
    devices: Vec<NamedDevice>,
}

pub async fn run(context: &Context, command: GroupCommand) -> Done {
    let client = context.connection.client()?;
    match command {
        GroupCommand::Add(args) => return change(context, &client, args, true).await,
        GroupCommand::Remove(args) => return change(context, &client, args, false).await,
        GroupCommand::List { device } => {
            let device = device.id(&client).await?;
            let groups = client.device_groups(device).await?;
            context.printer.print(&GroupsView { device_id: device.to_string(), groups })?;
        }
    }
    Ok(Exit::Ok)
}

/// Puts devices into a group or takes them out, one after the other.
async fn change(
    context: &Context,
    client: &Client,
    GroupArgs { group, devices }: GroupArgs,
    into: bool,
) -> Done {
    let mut done = ChangesView { group: group.to_string(), into, devices: Vec::new() };
    let all = devices.len();
    // All names first: nothing is done if one of them is nobody's.
    let mut ids = Vec::with_capacity(all);
    for device in devices {
        ids.push(device.id(client).await?);
    }
    for device in ids {
        let changed = if into {
            client.add_to_group(device, &group).await
        } else {
            client.remove_from_group(device, &group).await
        };
        let (changed, pending) = match changed {
            Ok(changed) => (changed, None),
            Err(error) if error.is_pending() => (false, Some(error.to_string())),
            Err(error) => {
                let mut error = CliError::from(error);
                error.add(format!("{} of {all} devices are done: repeat it", done.devices.len()));
                return Err(error);
            }
        };
        done.devices.push(ChangeView { device_id: device.to_string(), changed, pending });
    }
    context.printer.print(&done)?;
    let is_pending = done.devices.iter().any(|device| device.pending.is_some());
    Ok(if is_pending { Exit::Pending } else { Exit::Ok })
}

/// Devices that are in a group now, or are not in it any more.
#[derive(Debug, Serialize)]
struct ChangesView {
    group: String,
    into: bool,
    devices: Vec<ChangeView>,
}

#[derive(Debug, Serialize)]
struct ChangeView {
    device_id: String,
    /// Whether this call changed it.
    changed: bool,
    /// The server's message if the change is pending instead of applied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pending: Option<String>,
}

impl Show for ChangesView {
    fn sheet(&self) -> Sheet {
        let is = if self.into { "is" } else { "is not" };
        self.devices.iter().fold(Sheet::new(), |sheet, device| {
            if let Some(pending) = &device.pending {
                return sheet.line(format!("{}: {pending}", device.device_id));
            }
            let note = if device.changed { "" } else { " (nothing changed)" };
            sheet.line(format!("{} {is} in the group {}{note}", device.device_id, self.group))
        })
    }
}

/// The groups of a device.
#[derive(Debug, Serialize)]
struct GroupsView {
    device_id: String,
    groups: Vec<String>,
}

impl Show for GroupsView {
    fn sheet(&self) -> Sheet {
        let rows = self.groups.iter().map(|group| [group.clone()]);
        Sheet::new().table(["group"], rows)
    }
}
