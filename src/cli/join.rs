//! `holdfast device join`: links keys that were imported under a host name to an enrolled device.
//!
//! Key ids are not secret and a device can report any name, so a person must confirm the match.

use holdfast_client::console::CommandResult;
use holdfast_client::console::{CliError, Exit, Show, TextOutput};
use holdfast_core::domain::DeviceId;
use serde::Serialize;

use crate::Context;
use crate::values::guid;

/// Arguments of `holdfast device join`.
#[derive(Debug, clap::Args)]
pub struct JoinArgs {
    /// Consider only the imported devices with this host name
    host_name: Option<String>,
    /// Join all unambiguous matches
    ///
    /// A match is unambiguous if exactly one device reports the imported name together with one of
    /// its key ids. A device can report any name and key id. A join gives the help desk of the
    /// device's group access to the imported keys; they never appear in self-service.
    #[arg(long)]
    yes: bool,
    /// Join the device with this id even if the match is ambiguous
    ///
    /// Verify the machine first.
    #[arg(long, value_name = "ID", value_parser = guid::<DeviceId>, requires = "host_name")]
    device: Option<DeviceId>,
}

/// Arguments of `holdfast device unjoin`.
#[derive(Debug, clap::Args)]
pub struct UnjoinArgs {
    /// Full name under which the keys were imported
    ///
    /// See the column "imported as" of `holdfast device join`. You can also give the id in the
    /// audit record of the join.
    imported: String,
}

/// The result of `holdfast device unjoin`.
#[derive(Serialize)]
struct UnjoinView {
    imported: String,
    imported_id: String,
    /// False if the imported device had not been joined, so that nothing was changed.
    changed: bool,
}

impl Show for UnjoinView {
    fn text_output(&self) -> TextOutput {
        let Self { imported, imported_id, changed } = self;
        TextOutput::new().line(if *changed {
            format!("the keys imported as {imported} were moved back to device {imported_id}")
        } else {
            format!("{imported} was not joined; nothing was changed")
        })
    }
}

pub(crate) async fn unjoin(
    context: &Context,
    UnjoinArgs { imported }: UnjoinArgs,
) -> CommandResult {
    let id = imported.parse().unwrap_or_else(|_| DeviceId::of_name(&imported));
    let changed = context.connection.client()?.unjoin_device(id).await?;
    context.printer.print(&UnjoinView { imported, imported_id: id.to_string(), changed })?;
    Ok(Exit::Ok)
}

/// Imported and enrolled devices whose host names match.
#[derive(Serialize)]
struct HostNameMatchesView {
    devices: Vec<HostNameMatchView>,
}

#[derive(Serialize)]
struct HostNameMatchView {
    imported_name: String,
    imported_id: String,
    host_name: String,
    device_id: String,
    /// True if the host name match is ambiguous, so that an operator must verify the machine before
    /// the join.
    ambiguous: bool,
    joined: bool,
}

impl Show for HostNameMatchesView {
    fn text_output(&self) -> TextOutput {
        let rows = self.devices.iter().map(|both| {
            let which = if both.joined {
                "joined"
            } else if both.ambiguous {
                "ambiguous: verify the machine, then pass --device"
            } else {
                ""
            };
            [
                both.imported_name.clone(),
                both.host_name.clone(),
                both.device_id.clone(),
                which.to_owned(),
            ]
        });
        let sheet = TextOutput::new().table(["imported as", "agent's name", "device id", ""], rows);
        if self.devices.iter().all(|both| both.joined || both.ambiguous) {
            return sheet;
        }
        sheet.line("nothing was changed; these matches rest on what the devices report about themselves. Pass --yes to join them; `holdfast device unjoin` reverts a join")
    }
}

pub(crate) async fn run(context: &Context, args: JoinArgs) -> CommandResult {
    let client = context.connection.client()?;
    let mut found = client.host_name_matches().await?;
    if let Some(name) = &args.host_name {
        let is_it = |other: &str| {
            let short = other.split_once('.').map_or(other, |(short, _)| short);
            [other, short].iter().any(|other| other.eq_ignore_ascii_case(name))
        };
        found.retain(|both| is_it(&both.imported_name));
        if found.is_empty() {
            let what = format!("no imported device named {name} matches an enrolled device");
            return Err(CliError::new(Exit::NotFound, what));
        }
    }
    if let Some(device) = args.device {
        found.retain(|both| both.device_id == device.to_string());
    }
    let joins = |ambiguous: bool| args.device.is_some() || args.yes && !ambiguous;
    for both in found.iter().filter(|both| joins(both.ambiguous)) {
        client.join_device(both.imported_id.clone(), both.device_id.clone()).await?;
    }
    let devices = found.into_iter().map(|both| HostNameMatchView {
        imported_name: both.imported_name,
        imported_id: both.imported_id,
        host_name: both.host_name,
        device_id: both.device_id,
        ambiguous: both.ambiguous,
        joined: joins(both.ambiguous),
    });
    context.printer.print(&HostNameMatchesView { devices: devices.collect() })?;
    Ok(Exit::Ok)
}
