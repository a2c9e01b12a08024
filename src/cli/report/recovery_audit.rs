//! `holdfast report recovery-audit`: MBAM's Recovery Audit report, from the audit trail.

use holdfast_client::console::Done;
use holdfast_client::console::{Format, time};
use holdfast_client::views::standing;
use holdfast_proto::v1;

use super::{or_stale, show};
use crate::Context;
use crate::audit::TimeArgs;

/// Which requests.
#[derive(Debug, clap::Args)]
pub struct AuditArgs {
    /// Only this person at the help desk, such as alice
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    helpdesk_user: String,
    /// Only keys for this user, with or without the domain
    #[arg(long, value_name = "USER", default_value = "", hide_default_value = true)]
    end_user: String,
    /// Only this computer
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    computer: String,
    /// Only requests that ended so
    #[arg(long, value_enum)]
    result: Option<Ending>,
    /// Only disclosed keys, or only searches
    #[arg(long, value_enum)]
    key_type: Option<KeyType>,
    #[command(flatten)]
    times: TimeArgs,
    /// Take what the called server has, without asking the others whether it is current, and without leaving a record
    #[arg(long)]
    stale: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Ending {
    /// The key was disclosed, or ids were found
    Successful,
    /// It was refused, or the key did not open
    Failed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum KeyType {
    /// The recovery key itself
    RecoveryKeyPassword,
    /// Its id, as a search shows it
    RecoveryKeyId,
}

pub(super) async fn run(context: &Context, args: AuditArgs) -> Done {
    let [since_ms, until_ms] = args.times.millis();
    let result = match args.result {
        None => v1::RecoveryResult::Unspecified,
        Some(Ending::Successful) => v1::RecoveryResult::Successful,
        Some(Ending::Failed) => v1::RecoveryResult::Failed,
    };
    let key_type = match args.key_type {
        None => v1::RecoveryKeyType::Unspecified,
        Some(KeyType::RecoveryKeyPassword) => v1::RecoveryKeyType::Password,
        Some(KeyType::RecoveryKeyId) => v1::RecoveryKeyType::Id,
    };
    let request = v1::RunRecoveryAuditRequest {
        helpdesk_user: args.helpdesk_user,
        end_user: args.end_user,
        computer: args.computer,
        result: result.into(),
        key_type: key_type.into(),
        since_ms,
        until_ms,
        stale: args.stale,
        csv: context.printer.format() == Format::Csv,
    };
    let report = context.connection.client()?.recovery_audit(&request).await;
    let report = report.map_err(|error| or_stale(error, args.stale))?;
    let standing = standing(&report.head);
    let heading = format!("made at {} from the audit trail, {standing}", time(report.head.time_ms));
    show(context, report, heading).await
}
