//! `holdfast device delete`, and the commands that list and cancel scheduled deletions.

mod retired;

use holdfast_client::console::{CommandResult, Exit, Show, TextOutput, dash, time};
use holdfast_client::views::{ChangedView, DeletionView};
use holdfast_core::domain::limits::DELETION_WAIT_DAYS;
use serde::Serialize;

use crate::Context;
use crate::devices::named::{self, NamedDevice};

/// The subcommands of `holdfast device` that concern deletion.
#[derive(Debug, clap::Subcommand)]
pub enum DeletionCommand {
    /// Delete retired devices and all their keys, irreversibly
    ///
    /// The keys are deleted after 30 days, unless the deletion is cancelled. In two-person mode,
    /// that time begins when a second administrator approves.
    ///
    /// Example: `holdfast device delete laptop-0042 --reason shredded`
    Delete {
        /// Device id or host name
        #[arg(value_parser = named::device, required_unless_present = "retired_days")]
        device: Option<NamedDevice>,
        #[command(flatten)]
        selection: retired::RetiredArgs,
        /// Reason, which is recorded in the audit log
        #[arg(long, value_name = "TEXT")]
        reason: String,
    },
    /// List the devices that will be deleted when their waiting period ends
    Deletions,
    /// Cancel the scheduled deletion of a device
    ///
    /// Example: `holdfast device cancel-deletion laptop-0042`
    CancelDeletion {
        /// Device id or host name
        #[arg(value_parser = named::device)]
        device: NamedDevice,
    },
}

pub(crate) async fn run(context: &Context, command: DeletionCommand) -> CommandResult {
    let client = context.connection.client()?;

    match command {
        DeletionCommand::Delete { device: None, selection, reason } => {
            return retired::delete(context, &client, &selection, &reason).await;
        }
        DeletionCommand::Delete { device: Some(device), reason, .. } => {
            let device = device.id(&client).await?;
            client.delete_device(device, &reason).await?;

            let description = format!(
                "the device and all its keys will be deleted in {DELETION_WAIT_DAYS} days, unless \
                 an administrator runs `holdfast device cancel-deletion {device}`"
            );
            context.printer.print(&ChangedView { what: description, changed: true })?;
        }
        DeletionCommand::Deletions => {
            let mut deletions: Vec<DeletionView> =
                client.deletions().await?.into_iter().map(Into::into).collect();
            deletions.sort_by_key(|deletion| deletion.due_at_ms);

            let authors = deletions.iter_mut().flat_map(|deletion| &mut deletion.administrators);
            context.add_names(&client, authors).await;
            context.printer.print(&DeletionsView { deletions })?;
        }
        DeletionCommand::CancelDeletion { device } => {
            let device = device.id(&client).await?;
            client.cancel_deletion(device).await?;
            context.printer.print(&CancelledView { device_id: device.to_string() })?;
        }
    }

    Ok(Exit::Ok)
}

/// Output of `holdfast device deletions`.
#[derive(Debug, Serialize)]
struct DeletionsView {
    deletions: Vec<DeletionView>,
}

impl Show for DeletionsView {
    fn text_output(&self) -> TextOutput {
        if self.deletions.is_empty() {
            return TextOutput::new().line("no deletion is scheduled");
        }

        let rows = self.deletions.iter().map(|deletion| {
            let id = deletion.device_id.clone();
            let name = dash(&deletion.host_name);
            [id, name, time(deletion.due_at_ms), deletion.scheduled_by(), dash(&deletion.reason)]
        });
        TextOutput::new()
            .table(["device", "host name", "deleted on", "scheduled by", "reason"], rows)
    }
}

/// Output of `holdfast device cancel-deletion`.
#[derive(Debug, Serialize)]
struct CancelledView {
    device_id: String,
}

impl Show for CancelledView {
    fn text_output(&self) -> TextOutput {
        TextOutput::new().line(format!("the deletion of device {} is cancelled", self.device_id))
    }
}
