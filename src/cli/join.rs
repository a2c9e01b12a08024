//! `holdfast device join`: which device it is whose keys were imported by its name.
//!
//! Key ids are no secret, and a device gives itself any name: so a person says that two are one.

use serde::Serialize;

use super::values::guid;
use super::{Context, Done};
use crate::console::{CliError, Exit, Sheet, Show};
use crate::domain::DeviceId;

/// Which devices.
#[derive(Debug, clap::Args)]
pub(super) struct JoinArgs {
    /// Only those of this name
    host_name: Option<String>,
    /// Join all that are certain, whose name one device alone has and who reports one of the keys: the keys that were imported by it are the device's from then on
    #[arg(long)]
    yes: bool,
    /// Join the device with this id, though it is not certain. Be sure that it is the machine: its users get the keys
    #[arg(long, value_name = "ID", value_parser = guid::<DeviceId>, requires = "host_name")]
    device: Option<DeviceId>,
}

/// Devices of one name.
#[derive(Serialize)]
struct NamesakesView {
    devices: Vec<NamesakeView>,
}

#[derive(Serialize)]
struct NamesakeView {
    imported_name: String,
    imported_id: String,
    host_name: String,
    device_id: String,
    /// Whether it takes a look at the machine.
    ambiguous: bool,
    joined: bool,
}

impl Show for NamesakesView {
    fn sheet(&self) -> Sheet {
        let rows = self.devices.iter().map(|both| {
            let which = if both.joined {
                "joined"
            } else if both.ambiguous {
                "not certain: look at the machine, then give --device"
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
        let sheet = Sheet::new().table(["imported as", "agent's name", "device id", ""], rows);
        if self.devices.iter().all(|both| both.joined || both.ambiguous) {
            return sheet;
        }
        sheet.line("nothing was changed; with --yes the keys that were imported by these names are the devices' own")
    }
}

pub(super) async fn run(context: &Context, args: JoinArgs) -> Done {
    let client = context.connection.client()?;
    let mut found = client.namesakes().await?;
    if let Some(name) = &args.host_name {
        let is_it = |other: &str| {
            let short = other.split_once('.').map_or(other, |(short, _)| short);
            [other, short].iter().any(|other| other.eq_ignore_ascii_case(name))
        };
        found.retain(|both| is_it(&both.imported_name));
        if found.is_empty() {
            let what =
                format!("no device that an import knows as {name} has an agent of that name");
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
    let devices = found.into_iter().map(|both| NamesakeView {
        imported_name: both.imported_name,
        imported_id: both.imported_id,
        host_name: both.host_name,
        device_id: both.device_id,
        ambiguous: both.ambiguous,
        joined: joins(both.ambiguous),
    });
    context.printer.print(&NamesakesView { devices: devices.collect() })?;
    Ok(Exit::Ok)
}
