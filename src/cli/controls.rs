//! `holdfast approval`: everything that waits for a second person. This file has the requests to
//! disclose a key.

mod change;
mod exemption;

use holdfast_client::console::CommandResult;
use holdfast_client::console::{Exit, Show, TextOutput, time};
use holdfast_client::views::{ApprovalView, ApprovalsView};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::domain::ApprovalId;
use serde::Serialize;

use crate::Context;
use crate::recovery::KeyRequestArgs;

/// Subcommands of `holdfast approval`.
#[derive(Debug, clap::Subcommand)]
pub enum ApprovalCommand {
    /// Request, approve and deny the disclosure of a key
    #[command(subcommand)]
    Key(KeyApprovalCommand),
    /// List, approve and cancel pending changes
    #[command(subcommand)]
    Change(change::ChangeCommand),
    /// Request, approve and deny temporary exemptions from the encryption policy
    #[command(subcommand)]
    Exemption(exemption::ExemptionCommand),
}

/// Runs a subcommand of `holdfast approval`.
pub fn run(context: &Context, command: ApprovalCommand) -> crate::CommandFuture<'_> {
    Box::pin(execute(context, command))
}

async fn execute(context: &Context, command: ApprovalCommand) -> CommandResult {
    match command {
        ApprovalCommand::Key(command) => run_key(context, command).await,
        ApprovalCommand::Change(command) => change::run(context, command).await,
        ApprovalCommand::Exemption(command) => exemption::run(context, command).await,
    }
}

/// Subcommands of `holdfast approval key`.
#[derive(Debug, clap::Subcommand)]
pub enum KeyApprovalCommand {
    /// Request another person's approval to disclose a key
    ///
    /// An approval is needed for a device under dual control, and for a disclosure above a quota.
    ///
    /// Example: `holdfast approval key request 1854c11f-6b44-08b0-91db-121a2fbf9ac0 --reason
    /// LOST_PIN --user alice@corp.example`
    Request(KeyRequestArgs),
    /// Approve another person's request to disclose a key
    ///
    /// The requester can then disclose that key once.
    ///
    /// Example: `holdfast approval key approve 12 --reason INC-4711`
    Approve {
        /// Number of the request, as shown by `holdfast approval key list`
        number: ApprovalId,
        /// Reason for the decision; shown in listings and the audit log
        #[arg(long, default_value = "")]
        reason: String,
    },
    /// Deny a request, or withdraw an approval that has not been used
    ///
    /// Example: `holdfast approval key deny 12 --reason INC-4711`
    Deny {
        /// Number of the request, as shown by `holdfast approval key list`
        number: ApprovalId,
        /// Reason for the decision; shown in listings and the audit log
        #[arg(long, default_value = "")]
        reason: String,
    },
    /// List approval requests
    List {
        /// Include used, denied and expired requests
        #[arg(long)]
        all: bool,
    },
}

async fn run_key(context: &Context, command: KeyApprovalCommand) -> CommandResult {
    let client = context.connection.client()?;

    match command {
        KeyApprovalCommand::Request(args) => {
            let request = args.request()?;
            let response = client.request_approval(&request).await?;
            context.printer.print(&RequestedView {
                approval_id: response.approval_id,
                key_id: request.protector.to_string(),
                expires_at_ms: response.expires_at_ms,
            })?;
        }
        KeyApprovalCommand::Approve { number, reason } => {
            let approved = true;
            let expires_at_ms = client.decide_approval(number, approved, &reason).await?;
            let approval_id = number.get();
            context.printer.print(&DecidedView { approval_id, approved, expires_at_ms })?;
        }
        KeyApprovalCommand::Deny { number, reason } => {
            let approved = false;
            client.decide_approval(number, approved, &reason).await?;
            let approval_id = number.get();
            context.printer.print(&DecidedView { approval_id, approved, expires_at_ms: 0 })?;
        }
        KeyApprovalCommand::List { all } => {
            let now = SystemClock.now().as_millis();
            let mut approvals: Vec<_> = client
                .approvals()
                .await?
                .into_iter()
                .map(|approval| ApprovalView::new(approval, now))
                .filter(|approval| all || approval.open())
                .collect();

            context
                .add_names(&client, approvals.iter_mut().map(|approval| &mut approval.decided_by))
                .await;
            context.printer.print(&ApprovalsView { approvals })?;
        }
    }

    Ok(Exit::Ok)
}

#[derive(Debug, Serialize)]
struct RequestedView {
    approval_id: u64,
    key_id: String,
    expires_at_ms: u64,
}

impl Show for RequestedView {
    fn text_output(&self) -> TextOutput {
        let number = self.approval_id;
        TextOutput::new()
            .key_values([
                ("approval", number.to_string()),
                ("waits until", time(self.expires_at_ms)),
            ])
            .line(format!("An approver runs: holdfast approval key approve {number}"))
            .line(format!(
                "Then use the approval for one disclosure, with the same user and ticket: \
                 holdfast key disclose {} --approval {number} ...",
                self.key_id
            ))
    }
}

#[derive(Debug, Serialize)]
struct DecidedView {
    approval_id: u64,
    approved: bool,
    expires_at_ms: u64,
}

impl Show for DecidedView {
    fn text_output(&self) -> TextOutput {
        let number = self.approval_id;
        TextOutput::new().line(if self.approved {
            format!("request {number} is approved until {}", time(self.expires_at_ms))
        } else {
            format!("request {number} is denied")
        })
    }
}
