//! `holdfast device user`: lists, assigns and removes the users of a device's installations.

use holdfast_client::Client;
use holdfast_client::console::{CliError, CommandResult, Exit, Show, TextOutput, dash, time};
use holdfast_client::views::{
    SHORT_INSTALLATION_ID_DIGITS, describe_installation, installation_digits,
    short_installation_id, user_text,
};
use holdfast_core::domain::{DeviceId, User};
use holdfast_proto::v1;
use serde::Serialize;

use crate::Context;
use crate::named::{self, NamedDevice};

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
    /// In two-person mode, this needs a second administrator.
    ///
    /// Example: `holdfast device user add laptop-0042 ivan@corp.example`
    Add {
        #[command(flatten)]
        args: UserArgs,
        /// Installation id, or at least its first 12 digits; required if the device has several
        #[arg(long, value_name = "ID")]
        installation: Option<String>,
    },
    /// Remove a user at once from all present and future installations of a device
    ///
    /// A name without a domain removes that name in every domain.
    ///
    /// Example: `holdfast device user remove laptop-0042 ivan@corp.example`
    Remove(UserArgs),
}

/// A user of a device.
#[derive(Debug, clap::Args)]
pub struct UserArgs {
    /// Device id or host name
    #[arg(value_parser = named::device)]
    device: NamedDevice,
    /// User as name, name@domain or domain\name
    user: User,
}

pub(crate) async fn run(context: &Context, command: DeviceUserCommand) -> CommandResult {
    let client = context.connection.client()?;
    match command {
        DeviceUserCommand::Add { args, installation } => {
            let device = args.device.id(&client).await?;
            let id = select(&client, device, installation.as_deref()).await?.installation_id;
            let changed = client.assign_user(device, &id, &args.user).await?;
            context.printer.print(&ChangeView::new(device, Some(id), &args.user, changed))?;
        }
        DeviceUserCommand::Remove(args) => {
            let device = args.device.id(&client).await?;
            let changed = client.remove_user(device, &args.user).await?;
            context.printer.print(&ChangeView::new(device, None, &args.user, changed))?;
        }
        DeviceUserCommand::List { device, installation } => {
            let device = device.id_to_read(context, &client).await?;
            let found = match installation {
                Some(id) => vec![select(&client, device, Some(&id)).await?],
                None => client.device_users(device).await?,
            };
            let installations = found.into_iter().map(InstallationView::from).collect();
            context.printer.print(&UsersView { device_id: device.to_string(), installations })?;
        }
    }
    Ok(Exit::Ok)
}

/// Returns the installation whose id starts with `prefix`, or else the only installation. The
/// current one is no default, because any token holder can make another installation current.
async fn select(
    client: &Client,
    device: DeviceId,
    prefix: Option<&str>,
) -> Result<v1::Installation, CliError> {
    let prefix = prefix.map(|prefix| installation_digits(prefix).to_ascii_lowercase());
    if prefix.as_ref().is_some_and(|prefix| prefix.len() < SHORT_INSTALLATION_ID_DIGITS) {
        return Err(CliError::usage("--installation: give at least the first 12 digits of the id"));
    }
    let mut found = client.device_users(device).await?;
    let start = prefix.as_deref().unwrap_or_default();
    found.retain(|one| installation_digits(&one.installation_id).starts_with(start));
    if found.len() > 1 {
        let choices: Vec<_> = found.iter().map(describe_installation).collect();
        return Err(CliError::usage(match prefix {
            Some(_) => "--installation: several ids start so: give the whole id".to_owned(),
            None => format!(
                "the device has several installations: choose one with --installation: {}",
                choices.join("; ")
            ),
        }));
    }
    found.pop().ok_or_else(|| {
        let what = match prefix {
            Some(_) => "the device has no such installation: see `holdfast device user list`",
            None => "no installation of the device has reported yet: wait for its agent",
        };
        CliError::new(Exit::NotFound, what).with_reason("UNKNOWN_INSTALLATION")
    })
}

/// Output of `holdfast device user add` and `remove`.
#[derive(Debug, Serialize)]
struct ChangeView {
    device_id: String,
    /// The installation of an assignment; `None` for a removal, which covers all installations.
    installation_id: Option<String>,
    user: String,
    assigned: bool,
    changed: bool,
}

impl ChangeView {
    fn new(device: DeviceId, installation_id: Option<String>, user: &User, changed: bool) -> Self {
        let (device_id, assigned) = (device.to_string(), installation_id.is_some());
        Self { device_id, installation_id, user: user.to_string(), assigned, changed }
    }
}

impl Show for ChangeView {
    fn text_output(&self) -> TextOutput {
        let done = match &self.installation_id {
            Some(id) => format!("assigned to installation {}", short_installation_id(id)),
            None => "removed from all installations".to_owned(),
        };
        let note = if self.changed { "" } else { " (nothing changed)" };
        let (user, device) = (&self.user, &self.device_id);
        TextOutput::new().line(format!("{user} is {done} of device {device}{note}"))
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
    /// The newest key that the installation escrowed for each volume.
    protector_ids: Vec<String>,
    users: Vec<UserView>,
    #[serde(skip)]
    description: String,
}

#[derive(Debug, Serialize)]
struct UserView {
    user: String,
    /// Those of `assigned`, `configured`, `primary` and `removed` that apply.
    status: Vec<&'static str>,
    last_login: Option<String>,
    /// The number of the last 30 days on which the user was active.
    active_days: u32,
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
                active_days: one.active_days,
                self_service: one.self_service,
                ambiguous: one.ambiguous,
            }
        };
        Self {
            users: installation.users.iter().map(user).collect(),
            description: describe_installation(&installation),
            protector_ids: installation.protector_ids,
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
            output = output.line(one.description.clone());
            if one.users.is_empty() {
                output = output.line("no users");
                continue;
            }
            let rows = one.users.iter().map(|user| {
                [
                    user.user.clone(),
                    dash(&user.status.join(", ")),
                    dash(user.last_login.as_deref().unwrap_or_default()),
                    user.active_days.to_string(),
                    if user.self_service { "yes" } else { "no" }.to_owned(),
                ]
            });
            output =
                output.table(["user", "status", "last login", "active days", "self-service"], rows);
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
