//! `holdfast device user`: lists, assigns and removes the users of a device's installations.

use holdfast_client::Client;
use holdfast_client::console::{CliError, CommandResult, Exit, Show, TextOutput, dash, time};
use holdfast_client::views::user_text;
use holdfast_core::domain::{DeviceId, User};
use holdfast_proto::v1;
use serde::Serialize;

use crate::Context;
use crate::named::{self, NamedDevice};

/// Number of hexadecimal digits of an installation id that are shown, and the fewest accepted.
const SHORT_ID_DIGITS: usize = 12;

/// Subcommands of `holdfast device user`.
#[derive(Debug, clap::Subcommand)]
pub enum DeviceUserCommand {
    /// List the users of each installation, and who has self-service
    ///
    /// Example: `holdfast device user list laptop-0042`
    List {
        /// Device id or host name
        #[arg(value_parser = named::device)]
        device: NamedDevice,
        /// List only this installation: its id, or at least its first 12 digits
        #[arg(long, value_name = "ID")]
        installation: Option<String>,
    },
    /// Assign a user, who then has self-service instead of the reported users
    ///
    /// This waits for a second administrator or for 24 hours.
    ///
    /// Example: `holdfast device user add laptop-0042 ivan@corp.example`
    Add(UserArgs),
    /// Remove a user at once, even if the device keeps reporting the user
    ///
    /// Example: `holdfast device user remove laptop-0042 ivan@corp.example`
    Remove(UserArgs),
}

/// A user of one installation of a device.
#[derive(Debug, clap::Args)]
pub struct UserArgs {
    /// Device id or host name
    #[arg(value_parser = named::device)]
    device: NamedDevice,
    /// User as name, name@domain or domain\name
    user: User,
    /// Installation id, or at least its first 12 digits; defaults to the current installation
    #[arg(long, value_name = "ID")]
    installation: Option<String>,
}

pub(crate) async fn run(context: &Context, command: DeviceUserCommand) -> CommandResult {
    let client = context.connection.client()?;
    match command {
        DeviceUserCommand::Add(args) => change(context, &client, args, true).await,
        DeviceUserCommand::Remove(args) => change(context, &client, args, false).await,
        DeviceUserCommand::List { device, installation } => {
            let device = device.id(&client).await?;
            let found = match installation {
                Some(id) => vec![select(&client, device, Some(&id)).await?],
                None => client.device_users(device).await?,
            };
            let installations = found.into_iter().map(InstallationView::from).collect();
            context.printer.print(&UsersView { device_id: device.to_string(), installations })?;
            Ok(Exit::Ok)
        }
    }
}

async fn change(context: &Context, client: &Client, args: UserArgs, add: bool) -> CommandResult {
    let device = args.device.id(client).await?;
    let id = select(client, device, args.installation.as_deref()).await?.installation_id;
    let changed = if add {
        client.assign_user(device, &id, &args.user).await?
    } else {
        client.remove_user(device, &id, &args.user).await?
    };
    context.printer.print(&ChangeView {
        device_id: device.to_string(),
        installation_id: id,
        user: args.user.to_string(),
        assigned: add,
        changed,
    })?;
    Ok(Exit::Ok)
}

/// Returns the installation whose id starts with `prefix`, or else the current installation.
async fn select(
    client: &Client,
    device: DeviceId,
    prefix: Option<&str>,
) -> Result<v1::Installation, CliError> {
    let prefix = prefix.map(|prefix| digits(prefix).to_ascii_lowercase());
    if prefix.as_ref().is_some_and(|prefix| prefix.len() < SHORT_ID_DIGITS) {
        return Err(CliError::usage("--installation: give at least the first 12 digits of the id"));
    }
    let mut found = client.device_users(device).await?;
    found.retain(|one| match &prefix {
        Some(prefix) => digits(&one.installation_id).starts_with(prefix),
        None => one.current,
    });
    if found.len() > 1 {
        return Err(CliError::usage("--installation: several ids start so: give the whole id"));
    }
    found.pop().ok_or_else(|| {
        let what = match prefix {
            Some(_) => "the device has no such installation: see `holdfast device user list`",
            None => "the device's current installation has not reported yet: wait for its agent",
        };
        CliError::new(Exit::NotFound, what).with_reason("UNKNOWN_INSTALLATION")
    })
}

fn digits(id: &str) -> &str {
    id.rsplit_once(':').map_or(id, |(_, digits)| digits)
}

fn short_id(id: &str) -> String {
    digits(id).chars().take(SHORT_ID_DIGITS).collect()
}

/// Output of `holdfast device user add` and `remove`.
#[derive(Debug, Serialize)]
struct ChangeView {
    device_id: String,
    installation_id: String,
    user: String,
    assigned: bool,
    changed: bool,
}

impl Show for ChangeView {
    fn text_output(&self) -> TextOutput {
        let done = if self.assigned { "assigned to" } else { "removed from" };
        let note = if self.changed { "" } else { " (nothing changed)" };
        let (user, device, id) = (&self.user, &self.device_id, short_id(&self.installation_id));
        TextOutput::new()
            .line(format!("{user} is {done} installation {id} of device {device}{note}"))
    }
}

/// Output of `holdfast device user list`.
#[derive(Debug, Serialize)]
struct UsersView {
    device_id: String,
    installations: Vec<InstallationView>,
}

#[derive(Debug, Serialize)]
struct InstallationView {
    installation_id: String,
    host_name: String,
    current: bool,
    users: Vec<UserView>,
}

#[derive(Debug, Serialize)]
struct UserView {
    user: String,
    /// Those of `assigned`, `configured`, `primary` and `removed` that apply.
    status: Vec<&'static str>,
    last_login: Option<String>,
    login_days: u32,
    self_service: bool,
    ambiguous: bool,
}

impl From<v1::Installation> for InstallationView {
    fn from(installation: v1::Installation) -> Self {
        let user = |one: &v1::InstallationUser| {
            let status = [
                (one.assigned, "assigned"),
                (one.configured, "configured"),
                (one.primary, "primary"),
                (one.removed, "removed"),
            ];
            UserView {
                user: one.user.as_ref().map(user_text).unwrap_or_default(),
                status: status.into_iter().filter(|(is, _)| *is).map(|(_, name)| name).collect(),
                last_login: (one.last_login_ms > 0).then(|| time(one.last_login_ms)),
                login_days: one.login_days,
                self_service: one.self_service,
                ambiguous: one.ambiguous,
            }
        };
        Self {
            users: installation.users.iter().map(user).collect(),
            installation_id: installation.installation_id,
            host_name: installation.host_name,
            current: installation.current,
        }
    }
}

impl Show for UsersView {
    fn text_output(&self) -> TextOutput {
        if self.installations.is_empty() {
            return TextOutput::new().line("no installation of this device has reported yet");
        }
        let mut output = TextOutput::new();
        for one in &self.installations {
            let (id, age) =
                (short_id(&one.installation_id), if one.current { "current" } else { "earlier" });
            output = output.line(format!("installation {id} ({age}) of {}", dash(&one.host_name)));
            if one.users.is_empty() {
                output = output.line("no users");
                continue;
            }
            let rows = one.users.iter().map(|user| {
                [
                    user.user.clone(),
                    dash(&user.status.join(", ")),
                    dash(user.last_login.as_deref().unwrap_or_default()),
                    user.login_days.to_string(),
                    if user.self_service { "yes" } else { "no" }.to_owned(),
                ]
            });
            output =
                output.table(["user", "status", "last login", "login days", "self-service"], rows);
        }
        if self.installations.iter().flat_map(|one| &one.users).any(|user| user.ambiguous) {
            output = output.line(
                "names without a domain are ambiguous, because several domains are in use: name \
                 their domain with `holdfast settings set user.domains`",
            );
        }
        output
    }
}
