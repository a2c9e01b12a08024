//! `holdfast user`: erases the personal data of a user.

use holdfast_client::console::{CliError, CommandResult, Exit, Show, TextOutput, dash, time};
use holdfast_client::views::user_text;
use holdfast_core::domain::{Actor, User};
use holdfast_proto::v1;
use serde::Serialize;

use crate::Context;

/// Subcommands of `holdfast user`.
#[derive(Debug, clap::Subcommand)]
pub enum UserCommand {
    /// Erase the personal data of a user who has left
    ///
    /// The request waits for a second administrator or for 24 hours. The user is then removed from
    /// devices and from the audit log, except under a legal hold. This cannot be undone. Backups,
    /// exports and forwarded audit records are not changed.
    ///
    /// Example: `holdfast user erase ivan@corp.example --reason DSR-17`
    Erase {
        /// User, as domain\name or name@domain
        user: User,
        /// Also erase this identity as a caller (repeatable)
        ///
        /// Write operator/NAME or oidc/ISSUER#SUBJECT, as `holdfast audit list` shows it. Logins at
        /// the portal and in self-service are found without this option.
        #[arg(long, value_name = "SUBJECT")]
        login: Vec<Actor>,
        /// Why the data is erased, such as a ticket number
        #[arg(long)]
        reason: String,
    },
    /// Show the progress and the result of erasures
    Erasures,
}

/// Runs a subcommand of `holdfast user`.
pub async fn run(context: &Context, command: UserCommand) -> CommandResult {
    let client = context.connection.client()?;
    if let UserCommand::Erase { user, login, reason } = command {
        client.erase_user(&user, &login, &reason).await.map_err(|error| {
            let is_pending = error.is_pending();
            let mut error = CliError::from(error);
            if is_pending {
                error.add_advice("then follow it with `holdfast user erasures`".to_owned());
            }
            error
        })?;
    }
    let erasures = client.erasures().await?.iter().map(ErasureView::from).collect();
    context.printer.print(&ErasuresView { erasures })?;
    Ok(Exit::Ok)
}

#[derive(Debug, Serialize)]
struct ErasuresView {
    erasures: Vec<ErasureView>,
}

#[derive(Debug, Serialize)]
struct ErasureView {
    number: u64,
    /// Whose data is erased; empty once the erasure has finished.
    user: String,
    stage: &'static str,
    /// The last audit record that the stage has read. The last one to read is `number`.
    read: u64,
    erased_records: u64,
    held_records: u64,
    begun_at_ms: u64,
    finished_at_ms: Option<u64>,
    #[serde(skip)]
    progress: String,
}

impl From<&v1::Erasure> for ErasureView {
    fn from(erasure: &v1::Erasure) -> Self {
        use v1::ErasureStage as Stage;
        let position = format!("record {} of {}", erasure.read, erasure.number);
        let (stage, progress) = match erasure.stage() {
            Stage::Unspecified => ("unknown", "unknown to this program".to_owned()),
            Stage::Queued => ("queued", "waiting for an earlier erasure".to_owned()),
            Stage::AwaitingDelivery => {
                ("awaiting-delivery", "waiting until the audit log is forwarded".to_owned())
            }
            Stage::Logins => ("logins", format!("searching for logins: {position}")),
            Stage::Devices => ("devices", "removing the user from devices".to_owned()),
            Stage::AuditLog => ("audit-log", format!("erasing the audit log: {position}")),
            Stage::Finished => ("finished", format!("finished {}", time(erasure.finished_at_ms))),
        };
        Self {
            number: erasure.number,
            user: erasure.user.as_ref().map(user_text).unwrap_or_default(),
            stage,
            read: erasure.read,
            erased_records: erasure.erased_records,
            held_records: erasure.held_records,
            begun_at_ms: erasure.begun_at_ms,
            finished_at_ms: Some(erasure.finished_at_ms).filter(|at| *at > 0),
            progress,
        }
    }
}

impl Show for ErasuresView {
    fn text_output(&self) -> TextOutput {
        if self.erasures.is_empty() {
            return TextOutput::new()
                .line("no erasure has begun; `holdfast change list` shows requests that wait");
        }
        let rows = self.erasures.iter().map(|erasure| {
            [
                erasure.number.to_string(),
                dash(&erasure.user),
                time(erasure.begun_at_ms),
                erasure.progress.clone(),
                erasure.erased_records.to_string(),
                erasure.held_records.to_string(),
            ]
        });
        let columns = ["erasure", "user", "begun", "state", "records erased", "under legal hold"];
        let table = TextOutput::new().table(columns, rows);
        match self.erasures.iter().any(|erasure| erasure.held_records > 0) {
            true => table.line("data under a legal hold was kept: erase again once it is lifted"),
            false => table,
        }
    }
}
