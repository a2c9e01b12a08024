//! `holdfast approval`: what takes a second person.

use holdfast_client::console::Done;
use holdfast_client::console::{Exit, Sheet, Show, time};
use holdfast_client::views::{ApprovalView, ApprovalsView};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::domain::ApprovalId;
use serde::Serialize;

use crate::Context;
use crate::key::WantedArgs;

/// What to do with approvals.
#[derive(Debug, clap::Subcommand)]
pub enum ApprovalCommand {
    /// Ask another person to approve the disclosure of a key: for a device under dual control, or above a quota
    Request(WantedArgs),
    /// Approve a request of somebody else: they may disclose that key once
    Grant {
        /// Number of the request
        number: ApprovalId,
        /// Why; it is listed and audited
        #[arg(long, default_value = "")]
        reason: String,
    },
    /// Refuse a request, or withdraw an approval that was not used yet
    Deny {
        /// Number of the request
        number: ApprovalId,
        /// Why; it is listed and audited
        #[arg(long, default_value = "")]
        reason: String,
    },
    /// List requests for approval
    List {
        /// Also those that were used or refused, or have expired
        #[arg(long)]
        all: bool,
    },
}

pub async fn run(context: &Context, command: ApprovalCommand) -> Done {
    let client = context.connection.client()?;
    match command {
        ApprovalCommand::Request(args) => {
            let wanted = args.request()?;
            let made = client.request_approval(&wanted).await?;
            context.printer.print(&RequestedView {
                approval_id: made.approval_id,
                key_id: wanted.protector.to_string(),
                expires_at_ms: made.expires_at_ms,
            })?;
        }
        ApprovalCommand::Grant { number, reason } => {
            let expires_at_ms = client.decide_approval(number, true, &reason).await?;
            let (approval_id, approved) = (number.get(), true);
            context.printer.print(&DecidedView { approval_id, approved, expires_at_ms })?;
        }
        ApprovalCommand::Deny { number, reason } => {
            client.decide_approval(number, false, &reason).await?;
            let (approval_id, approved) = (number.get(), false);
            context.printer.print(&DecidedView { approval_id, approved, expires_at_ms: 0 })?;
        }
        ApprovalCommand::List { all } => {
            let now = SystemClock.now().as_millis();
            let found = client.approvals().await?.into_iter();
            let found = found.map(|approval| ApprovalView::new(approval, now));
            let approvals = found.filter(|approval| all || approval.open()).collect();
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
    fn sheet(&self) -> Sheet {
        let number = self.approval_id;
        Sheet::new()
            .facts([("approval", number.to_string()), ("waits until", time(self.expires_at_ms))])
            .line(format!("Another person approves it: holdfast approval grant {number}"))
            .line(format!(
                "Then disclose by it, once: holdfast key disclose {} --approval {number} ...",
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
    fn sheet(&self) -> Sheet {
        let number = self.approval_id;
        Sheet::new().line(if self.approved {
            format!("request {number} is approved until {}", time(self.expires_at_ms))
        } else {
            format!("request {number} is refused")
        })
    }
}
