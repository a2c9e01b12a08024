//! `holdfast exemption`: temporary exemptions of users from the encryption policy.

use holdfast_client::console::CommandResult;
use holdfast_client::console::{Exit, Show, TextOutput, dash, time};
use holdfast_client::views::{ChangedView, user_text};
use holdfast_client::wire;
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::domain::{FieldError, User, limits};
use holdfast_proto::v1;
use serde::Serialize;

use crate::Context;
use crate::named::{self, NamedDevice};

fn user(text: &str) -> Result<User, FieldError> {
    wire::parse_user(text)
}

/// Subcommands of `holdfast exemption`.
#[derive(Debug, clap::Subcommand)]
pub enum ExemptionCommand {
    /// Request an exemption from the encryption policy for a user
    ///
    /// The user is temporarily exempt until the request is decided, for at most 7 days.
    ///
    /// Example: `holdfast exemption request alice@corp.example --device laptop-0042 --reason
    /// INC-4711`
    Request {
        /// User, as domain\name or name@domain
        #[arg(value_parser = user)]
        user: User,
        /// Id or host name of one of the user's devices, shown to the approver
        ///
        /// Required if your grant is limited to groups. The request then applies to this device
        /// only.
        #[arg(long, value_parser = named::device)]
        device: Option<NamedDevice>,
        /// Reason for the request
        #[arg(long)]
        reason: String,
    },
    /// Exempt a user from the encryption policy
    ///
    /// A device is exempt only if all its users are.
    ///
    /// Example: `holdfast exemption approve alice@corp.example --days 30 --reason INC-4711`
    Approve {
        /// User, as domain\name or name@domain
        #[arg(value_parser = user)]
        user: User,
        /// Duration of the exemption in days
        #[arg(long, value_name = "N", default_value_t = limits::DEFAULT_EXEMPTION_DAYS, value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::MAX_EXEMPTION_DAYS)))]
        days: u32,
        /// Reason for the decision
        #[arg(long)]
        reason: String,
    },
    /// Deny an exemption request, or end an exemption
    Deny {
        /// User, as domain\name or name@domain
        #[arg(value_parser = user)]
        user: User,
        /// Reason for the decision
        #[arg(long)]
        reason: String,
    },
    /// List all exemptions
    List,
}

pub async fn run(context: &Context, command: ExemptionCommand) -> CommandResult {
    let client = context.connection.client()?;
    let named = |user: &User| user_text(&wire::user(user));
    match command {
        ExemptionCommand::Request { user, device, reason } => {
            let device = match device {
                Some(device) => Some(device.id(&client).await?),
                None => None,
            };
            let changed = client.request_exemption(&user, device, &reason).await?;
            let what = format!("an exemption for {} is requested or already active", named(&user));
            context.printer.print(&ChangedView { what, changed })?;
        }
        ExemptionCommand::Approve { user, days, reason } => {
            client.decide_exemption(&user, Some(days), &reason).await?;
            let what = format!("{} is exempt for {days} days", named(&user));
            context.printer.print(&ChangedView { what, changed: true })?;
        }
        ExemptionCommand::Deny { user, reason } => {
            client.decide_exemption(&user, None, &reason).await?;
            let what = format!("exemption denied for {}", named(&user));
            context.printer.print(&ChangedView { what, changed: true })?;
        }
        ExemptionCommand::List => {
            let exemptions = client.exemptions().await?;
            let exemptions = exemptions.into_iter().map(ExemptionView::from).collect();
            context.printer.print(&ExemptionsView { exemptions })?;
        }
    }
    Ok(Exit::Ok)
}

#[derive(Serialize)]
struct ExemptionsView {
    exemptions: Vec<ExemptionView>,
}

#[derive(Serialize)]
struct ExemptionView {
    user: String,
    state: &'static str,
    until_ms: u64,
    by: String,
    at_ms: u64,
    reason: String,
    device_id: String,
    /// Whether the exemption applies only to the device `device_id`.
    device_only: bool,
}

impl From<v1::Exemption> for ExemptionView {
    fn from(exemption: v1::Exemption) -> Self {
        let state = match exemption.state() {
            _ if exemption.until_ms <= SystemClock.now().as_millis() => "over",
            v1::ExemptionState::Requested => "requested",
            v1::ExemptionState::Approved => "approved",
            v1::ExemptionState::Refused => "refused",
            v1::ExemptionState::Unspecified => "unknown",
        };
        Self {
            user: exemption.user.as_ref().map(user_text).unwrap_or_default(),
            state,
            until_ms: exemption.until_ms,
            by: exemption.by,
            at_ms: exemption.at_ms,
            reason: exemption.reason,
            device_id: exemption.device_id,
            device_only: exemption.device_only,
        }
    }
}

impl Show for ExemptionsView {
    fn text_output(&self) -> TextOutput {
        let rows = self.exemptions.iter().map(|one| {
            [
                one.user.clone(),
                one.state.to_owned(),
                time(one.until_ms),
                one.by.clone(),
                one.reason.clone(),
                dash(&one.device_id),
                if one.device_only { "that device" } else { "all devices" }.to_owned(),
            ]
        });
        TextOutput::new()
            .table(["user", "state", "until", "by", "reason", "device", "applies to"], rows)
    }
}
