//! `holdfast report`: reports over all devices, as a table, as JSON or for a spreadsheet.

mod export;
mod recovery_audit;

use holdfast_client::console::Done;
use holdfast_client::console::{CliError, Exit, Format};
use holdfast_client::views::{ReportView, report_heading};
use holdfast_client::{ClientError, ReportStream};
use holdfast_core::domain::{Codes, GroupName, limits};
use holdfast_core::report::Report;
use holdfast_proto::v1;

use crate::Context;

/// Which report. Those that MBAM has bear its names and columns.
#[derive(Debug, clap::Subcommand)]
pub enum ReportCommand {
    /// How many devices meet their policy
    EnterpriseCompliance(DeviceArgs),
    /// Which devices do, and which don't
    EnterpriseComplianceDetails(DeviceArgs),
    /// Everything about devices
    ComputerCompliance(DeviceArgs),
    /// The drives of devices, but for removable ones
    ComputerDrives(DeviceArgs),
    /// Drives that are encrypted, and whose keys are not here
    EncryptedWithoutKey(DeviceArgs),
    /// Drives that a key still opens which was disclosed
    DisclosedNotRotated(DeviceArgs),
    /// Drives whose newest key does not open, is sealed to an old epoch, or was not proven for long
    KeyHealth(DeviceArgs),
    /// How many devices have met their policy on each day, for five years
    ComplianceOverTime(StaleArgs),
    /// Devices that have not called for so many days as --silent says, or for one
    SilentDevices(DeviceArgs),
    /// Who has searched for recovery keys and has got them, refused attempts included; for auditors
    RecoveryAudit(recovery_audit::AuditArgs),
    /// Write all that reports are made of to a SQLite database or to CSV files, as of one log index
    Export(export::ExportArgs),
}

/// Which devices.
#[derive(Debug, clap::Args)]
pub struct DeviceArgs {
    /// Only devices of this status
    #[arg(long, value_enum)]
    status: Option<Status>,
    /// Only devices with this code among the reasons (0 to 16, MBAM's non-compliance codes)
    #[arg(long, value_name = "CODE", value_parser = clap::value_parser!(u32).range(..=i64::from(Codes::COUNT - 1)))]
    error: Option<u32>,
    /// Only devices with this in their names
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    computer: String,
    /// Only devices of this user, with or without the domain
    #[arg(long, default_value = "", hide_default_value = true)]
    user: String,
    /// Only devices of this group
    #[arg(long, value_name = "NAME")]
    group: Option<GroupName>,
    /// Only devices that have not called for so many days
    #[arg(long, value_name = "DAYS", default_value_t = 0, hide_default_value = true)]
    silent: u32,
    /// What devices are sorted by
    #[arg(long, value_enum, default_value_t)]
    sort: Sort,
    /// At most so many devices; all if left out
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=limits::PAGE_ITEMS as i64))]
    limit: Option<u32>,
    /// Take what the called server has, without asking the others whether it is current. Works with two of three servers dead
    #[arg(long)]
    stale: bool,
}

/// How new a report has to be.
#[derive(Debug, clap::Args)]
pub struct StaleArgs {
    /// Take what the called server has, without asking the others whether it is current
    #[arg(long)]
    stale: bool,
}

/// Whether a device meets its policy.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Status {
    /// It does
    Compliant,
    /// It doesn't
    NonCompliant,
    /// It doesn't, and its users are exempt
    Exempt,
    /// It doesn't, and its users wait for an exemption
    TemporarilyExempt,
    /// Not yet: there are days of grace left, or nobody has its key
    PolicyNotEnforced,
    /// It has not reported
    Unknown,
}

/// What devices are sorted by.
#[derive(Debug, Clone, Copy, Default, clap::ValueEnum)]
enum Sort {
    /// The name
    #[default]
    Name,
    /// The last contact, the newest first
    LastContact,
    /// The status
    Status,
}

impl DeviceArgs {
    fn request(self, report: Report) -> v1::RunReportRequest {
        let args = self;
        let status = args.status.map(|status| match status {
            Status::Compliant => v1::ComplianceStatus::Compliant,
            Status::NonCompliant => v1::ComplianceStatus::NonCompliant,
            Status::Exempt => v1::ComplianceStatus::Exempt,
            Status::TemporarilyExempt => v1::ComplianceStatus::TemporarilyExempt,
            Status::PolicyNotEnforced => v1::ComplianceStatus::PolicyNotEnforced,
            Status::Unknown => v1::ComplianceStatus::Unknown,
        });
        let order = match args.sort {
            Sort::Name => v1::ReportOrder::Unspecified,
            Sort::LastContact => v1::ReportOrder::LastContact,
            Sort::Status => v1::ReportOrder::Status,
        };
        v1::RunReportRequest {
            report: report.name().to_owned(),
            compliance_status: status.map_or(0, Into::into),
            reason: args.error,
            computer: args.computer,
            user: args.user,
            group: args.group.map(|group| group.to_string()).unwrap_or_default(),
            silent_days: args.silent,
            order: order.into(),
            page_size: args.limit.unwrap_or_default(),
            stale: args.stale,
            ..Default::default()
        }
    }
}

pub async fn run(context: &Context, command: ReportCommand) -> Done {
    let (report, args) = match command {
        ReportCommand::EnterpriseCompliance(args) => (Report::EnterpriseCompliance, args),
        ReportCommand::EnterpriseComplianceDetails(args) => {
            (Report::EnterpriseComplianceDetails, args)
        }
        ReportCommand::ComputerCompliance(args) => (Report::ComputerCompliance, args),
        ReportCommand::ComputerDrives(args) => (Report::ComputerDrives, args),
        ReportCommand::EncryptedWithoutKey(args) => (Report::NoKeyHere, args),
        ReportCommand::DisclosedNotRotated(args) => (Report::NotRotated, args),
        ReportCommand::KeyHealth(args) => (Report::KeyHealth, args),
        ReportCommand::ComplianceOverTime(StaleArgs { stale }) => {
            let report = Report::OverTime.name().to_owned();
            return make(context, v1::RunReportRequest { report, stale, ..Default::default() })
                .await;
        }
        ReportCommand::SilentDevices(mut args) => {
            args.silent = args.silent.max(1);
            (Report::SilentDevices, args)
        }
        ReportCommand::RecoveryAudit(args) => return recovery_audit::run(context, args).await,
        ReportCommand::Export(args) => return export::run(context, args).await,
    };
    make(context, args.request(report)).await
}

async fn make(context: &Context, request: v1::RunReportRequest) -> Done {
    let request = v1::RunReportRequest { csv: context.printer.format() == Format::Csv, ..request };
    let report = context.connection.client()?.report(&request).await;
    let report = report.map_err(|error| or_stale(error, request.stale))?;
    let heading = report_heading(&report.head);
    show(context, report, heading).await
}

async fn show(context: &Context, report: ReportStream, heading: String) -> Done {
    match context.printer.format() {
        Format::Csv => write_csv(context, report, heading).await?,
        Format::Table | Format::Json => {
            context.printer.print(&read(report, heading).await?)?;
        }
    }
    Ok(Exit::Ok)
}

/// Without a majority there are still reports.
fn or_stale(error: ClientError, stale: bool) -> CliError {
    let mut error = CliError::from(error);
    if error.exit() == Exit::Unavailable && !stale {
        error.add("a server that answers has the last state that it knows of (--stale)".to_owned());
    }
    error
}

/// Part by part: nothing of a large report is kept.
async fn write_csv(
    context: &Context,
    mut report: ReportStream,
    heading: String,
) -> Result<(), CliError> {
    context.printer.progress(heading);
    context.printer.raw(&report.head.csv)?;
    while let Some(part) = report.next().await? {
        context.printer.raw(&part.csv)?;
    }
    Ok(())
}

/// Reads a whole report.
pub async fn read(mut report: ReportStream, heading: String) -> Result<ReportView, CliError> {
    let mut view = ReportView::new(&report.head, heading);
    while let Some(part) = report.next().await? {
        view.extend(&part.lines);
    }
    Ok(view)
}
