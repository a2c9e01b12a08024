//! `holdfast device group`: manages the group membership of devices. Grants can be limited to
//! groups.

use holdfast_client::Client;
use holdfast_client::console::CommandResult;
use holdfast_client::console::{CliError, Exit, Show, TextOutput};
use holdfast_client::views::ChangedView;
use holdfast_core::domain::GroupName;
use serde::Serialize;

use crate::Context;
use crate::devices::named::{self, NamedDevice};

/// Subcommands of `holdfast device group`.
#[derive(Debug, clap::Subcommand)]
pub enum GroupCommand {
    /// Create groups
    ///
    /// Devices, tokens, grants, the policy and dual control can name only a group that exists. Two
    /// names must differ in more than their case.
    Create {
        /// Group names: 1 to 64 letters, digits and any of . - _
        #[arg(required = true)]
        groups: Vec<GroupName>,
    },
    /// Delete a group that nothing uses
    Delete {
        /// Group name
        group: GroupName,
    },
    /// Add devices to a group
    ///
    /// After a restore, this places an unplaced device, and lets it renew its certificate.
    Add(GroupArgs),
    /// Remove devices from a group
    ///
    /// This works whether an administrator or an enrolment added them.
    Remove(GroupArgs),
    /// List all groups, or those of a device
    List {
        /// Device id, or host name if the device has checked in
        #[arg(value_parser = named::device)]
        device: Option<NamedDevice>,
    },
}

/// A group and a list of devices.
#[derive(Debug, clap::Args)]
pub struct GroupArgs {
    /// Group name: 1 to 64 letters, digits and any of . - _
    group: GroupName,
    /// Device ids, or host names of devices that have checked in
    #[arg(required = true, value_parser = named::device)]
    devices: Vec<NamedDevice>,
}

/// What a command does with the members of a group.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MemberChange {
    Add,
    Remove,
}

pub(crate) async fn run(context: &Context, command: GroupCommand) -> CommandResult {
    let client = context.connection.client()?;

    match command {
        GroupCommand::Add(args) => {
            return change_members(context, &client, args, MemberChange::Add).await;
        }
        GroupCommand::Remove(args) => {
            return change_members(context, &client, args, MemberChange::Remove).await;
        }
        GroupCommand::Create { groups } => {
            let mut changed = false;
            for group in &groups {
                if client.create_group(group).await? {
                    changed = true;
                }
            }

            let names: Vec<_> = groups.iter().map(GroupName::as_str).collect();
            let description = format!("created: {}", names.join(", "));
            context.printer.print(&ChangedView { what: description, changed })?;
        }
        GroupCommand::Delete { group } => {
            let changed = client.delete_group(&group).await?;
            context.printer.print(&ChangedView { what: format!("deleted: {group}"), changed })?;
        }
        GroupCommand::List { device: None } => {
            let groups = client.groups().await?.into_iter().map(|group| group.name).collect();
            context.printer.print(&GroupsView { device_id: None, groups })?;
        }
        GroupCommand::List { device: Some(device) } => {
            let device = device.id_to_read(context, &client).await?;
            let groups = client.device_groups(device).await?;
            context.printer.print(&GroupsView { device_id: Some(device.to_string()), groups })?;
        }
    }

    Ok(Exit::Ok)
}

/// Adds devices to a group or removes them, one at a time.
async fn change_members(
    context: &Context,
    client: &Client,
    args: GroupArgs,
    change: MemberChange,
) -> CommandResult {
    let GroupArgs { group, devices } = args;
    let into = change == MemberChange::Add;
    let mut view = ChangesView { group: group.to_string(), into, devices: Vec::new() };
    let total = devices.len();
    // Resolve all names first, so that nothing is changed if one of them is unknown.
    let mut ids = Vec::with_capacity(total);
    for device in devices {
        ids.push(device.id(client).await?);
    }

    for device in ids {
        let result = match change {
            MemberChange::Add => client.add_to_group(device, &group).await,
            MemberChange::Remove => client.remove_from_group(device, &group).await,
        };

        let (changed, pending) = match result {
            Ok(changed) => (changed, None),
            Err(error) if error.is_pending() => (false, Some(error.to_string())),
            Err(error) => {
                let mut error = CliError::from(error);
                error.add_advice(format!(
                    "{} of {total} devices are done: repeat it",
                    view.devices.len()
                ));
                return Err(error);
            }
        };
        view.devices.push(ChangeView { device_id: device.to_string(), changed, pending });
    }

    context.printer.print(&view)?;
    // Warn after additions as well as removals, because joining a group under dual control also
    // ends a device's network unlock.
    if view.devices.iter().any(|device| device.changed) {
        crate::warn_of_stranded_machines(context.printer, client).await;
    }

    let is_pending = view.devices.iter().any(|device| device.pending.is_some());
    Ok(if is_pending { Exit::Pending } else { Exit::Ok })
}

/// The result of adding devices to a group or removing them.
#[derive(Debug, Serialize)]
struct ChangesView {
    group: String,
    into: bool,
    devices: Vec<ChangeView>,
}

#[derive(Debug, Serialize)]
struct ChangeView {
    device_id: String,
    /// Whether this call changed the device's group membership.
    changed: bool,
    /// The server's message if the change is pending instead of applied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pending: Option<String>,
}

impl Show for ChangesView {
    fn text_output(&self) -> TextOutput {
        let verb = if self.into { "is" } else { "is not" };
        let lines = self.devices.iter().map(|device| {
            if let Some(pending) = &device.pending {
                return format!("{}: {pending}", device.device_id);
            }

            let note = if device.changed { "" } else { " (nothing changed)" };
            format!("{} {verb} in the group {}{note}", device.device_id, self.group)
        });
        TextOutput::new().lines(lines)
    }
}

/// Output of `holdfast device group list`: all groups, or those of one device.
#[derive(Debug, Serialize)]
struct GroupsView {
    #[serde(skip_serializing_if = "Option::is_none")]
    device_id: Option<String>,
    groups: Vec<String>,
}

impl Show for GroupsView {
    fn text_output(&self) -> TextOutput {
        let rows = self.groups.iter().map(|group| [group.clone()]);
        TextOutput::new().table(["group"], rows)
    }
}
