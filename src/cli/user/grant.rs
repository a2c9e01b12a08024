//! The subcommands of `holdfast user` that manage roles.

use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use holdfast_client::console::CommandResult;
use holdfast_client::console::Exit;
use holdfast_client::views::{ChangedView, GrantsView};
use holdfast_core::domain::{DeviceScope, GroupName, OperatorName, Role};

use crate::Context;

/// The subcommands of `holdfast user` that manage roles.
#[derive(Debug, clap::Subcommand)]
pub enum GrantCommand {
    /// Grant a role to a user, for all devices or for device groups
    ///
    /// Example: `holdfast user grant helen help-desk --group finance`
    Grant(AddArgs),
    /// Revoke a role from a user
    ///
    /// Example: `holdfast user revoke helen help-desk`
    Revoke(GrantArgs),
    /// List the users who have roles, and their roles
    List,
}

/// An operator and a role.
#[derive(Debug, clap::Args)]
pub struct GrantArgs {
    /// User name, as in the certificate
    #[arg(value_name = "NAME")]
    operator: OperatorName,
    /// Role to grant or revoke
    #[arg(value_parser = PossibleValuesParser::new(Role::ALL.map(Role::as_str)).try_map(|role| role.parse::<Role>()))]
    role: Role,
}

/// An operator, a role, and the scope of the grant.
#[derive(Debug, clap::Args)]
pub struct AddArgs {
    #[command(flatten)]
    grant: GrantArgs,
    /// Limit the grant to the devices of this group (repeatable)
    ///
    /// The groups replace those granted before. Without any group, the grant applies to all
    /// devices.
    #[arg(long = "group", value_name = "NAME")]
    groups: Vec<GroupName>,
}

pub(super) async fn run(context: &Context, command: GrantCommand) -> CommandResult {
    let client = context.connection.client()?;
    match command {
        GrantCommand::Grant(AddArgs { grant: GrantArgs { operator, role }, groups }) => {
            let reach = DeviceScope::of(groups)?;
            reach.check(role)?;
            let changed = client.grant_for(&operator, role, &reach).await?;
            let what = format!("{operator} has the role {role} for {reach}");
            context.printer.print(&ChangedView { what, changed })?;
        }
        GrantCommand::Revoke(GrantArgs { operator, role }) => {
            let changed = client.revoke(&operator, role).await?;
            let what = format!("role {role} revoked from {operator}");
            context.printer.print(&ChangedView { what, changed })?;
        }
        GrantCommand::List => {
            context.printer.print(&GrantsView::from(client.grants().await?))?;
        }
    }
    Ok(Exit::Ok)
}
