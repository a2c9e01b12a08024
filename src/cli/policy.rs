//! `holdfast policy`: what is wanted of devices, and why one does not meet it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use holdfast_client::Client;
use holdfast_client::console::Done;
use holdfast_client::console::{CliError, Exit, Sheet, Show, time};
use holdfast_client::views::{ChangedView, DeviceView};
use holdfast_core::domain::{CompliancePolicy, limits};
use holdfast_core::fs::text;
use holdfast_core::report::Report;
use holdfast_proto::v1;
use serde::Serialize;

use crate::Context;
use crate::named::{self, NamedDevice};

/// The column of a summary that counts all devices.
const ALL: &str = "Managed Computers";
/// MBAM's code for rules that contradict each other.
const CONTRADICTION: u32 = 11;
/// Shown with a policy that the server has filtered for a caller who is limited to groups.
const FILTERED: &str = "Rules of groups outside your grants are not shown.";

/// What to do with the compliance policy.
#[derive(Debug, clap::Subcommand)]
pub enum PolicyCommand {
    /// Show the policy in force, as it was written
    Show,
    /// Set the policy of all devices and groups
    Set {
        /// The policy (TOML)
        file: PathBuf,
        /// Only show how many devices would comply, how many do now, and what may be a mistake
        #[arg(long)]
        dry_run: bool,
    },
    /// Show which rules differ between two policies
    Diff {
        /// A file, or the number of a version. Alone it is compared with the policy in force: what would change by it
        one: String,
        /// The newer one of two
        other: Option<String>,
    },
    /// List the versions of the policy
    History,
    /// Show why a device does not meet its policy
    Test {
        /// The device: its id or host name
        #[arg(value_parser = named::device)]
        device: NamedDevice,
    },
}

pub async fn run(context: &Context, command: PolicyCommand) -> Done {
    let client = context.connection.client()?;
    match command {
        PolicyCommand::Show => {
            context.printer.print(&PolicyView::from(in_force(&client).await?))?
        }
        PolicyCommand::Set { file, dry_run: true } => {
            context.printer.print(&dry_run(&client, read(&file)?).await?)?;
        }
        PolicyCommand::Set { file, dry_run: false } => {
            let text = read(&file)?;
            let replaces = in_force(&client).await?.version;
            let changed = client.set_compliance_policy(replaces, &text).await?;
            let version = replaces + u64::from(changed);
            let what = format!("version {version} of the policy is in force");
            context.printer.print(&ChangedView { what, changed })?;
        }
        PolicyCommand::Diff { one, other } => {
            let one = named_text(&client, &one).await?;
            let (from, to) = match other {
                Some(other) => (one, named_text(&client, &other).await?),
                None => (in_force(&client).await?.policy, one),
            };
            context.printer.print(&DiffView::between(&rules(&from)?, &rules(&to)?))?;
        }
        PolicyCommand::History => {
            let versions = client.compliance_policies(false).await?;
            let versions = versions.into_iter().map(PolicyView::from).collect();
            context.printer.print(&HistoryView { versions })?;
        }
        PolicyCommand::Test { device } => {
            let answer = client.device(device.id(&client).await?, false).await?;
            let none = || CliError::failed("the server's answer holds no device");
            let device = answer.device.ok_or_else(none)?;
            let groups = device.groups.iter().filter_map(|group| group.parse().ok());
            let groups: BTreeSet<_> = groups.collect();
            let policy = in_force(&client).await?;
            let own = CompliancePolicy::parse(&policy.policy)?.of(&groups);
            context.printer.print(&TestView {
                policy_version: policy.version,
                filtered: policy.filtered,
                rules: own.rules.entries().into_iter().collect(),
                device: device.into(),
            })?;
        }
    }
    Ok(Exit::Ok)
}

/// The policy that counts: the usual one where nobody has set another.
async fn in_force(client: &Client) -> Result<v1::CompliancePolicy, CliError> {
    let newest = client.compliance_policies(true).await?.pop();
    Ok(newest.unwrap_or_else(|| v1::CompliancePolicy {
        policy: CompliancePolicy::usual().to_string(),
        ..Default::default()
    }))
}

/// What a policy would make of the devices, and what may be a mistake in it.
async fn dry_run(client: &Client, text: String) -> Result<DryRunView, CliError> {
    let policy = CompliancePolicy::parse(&text)?;
    let under_it = v1::RunReportRequest { policy: Some(text), ..Default::default() };
    let now = summary(client, v1::RunReportRequest::default()).await?;
    let then = summary(client, under_it.clone()).await?;
    let count =
        async |request| Ok::<_, CliError>(summary(client, request).await?.get(ALL).copied());
    let mut warnings = Vec::new();
    if let (Some(0), Some(1..)) = (then.get("Compliant"), then.get(ALL)) {
        warnings.push("NO DEVICE MEETS THIS POLICY".to_owned());
    }
    let torn = v1::RunReportRequest { reason: Some(CONTRADICTION), ..under_it };
    if let Some(devices @ 1..) = count(torn).await? {
        warnings.push(format!(
            "devices that can never meet it: {devices}. One section requires of them what another forbids (code {CONTRADICTION})"
        ));
    }
    for group in policy.groups() {
        if policy.of(&[group.clone()].into()).conflict {
            warnings.push(format!(
                "[groups.{group}] contradicts [all]: no device of that group can meet both"
            ));
        }
        let of_it = v1::RunReportRequest { group: group.to_string(), ..Default::default() };
        if count(of_it).await? == Some(0) {
            warnings.push(format!("no device is in the group {group}"));
        }
    }
    if policy.sections().all(|(_, rules)| rules.entries().is_empty()) {
        warnings.push("it has no rules: no drive would have to be encrypted".to_owned());
    }
    Ok(DryRunView { now, then, warnings })
}

/// How many of the devices that a request is about there are of each kind.
async fn summary(
    client: &Client,
    request: v1::RunReportRequest,
) -> Result<BTreeMap<String, u64>, CliError> {
    let report = Report::EnterpriseCompliance.name().to_owned();
    let request = v1::RunReportRequest { report, ..request };
    let mut report = client.report(&request).await?;
    let mut counts = BTreeMap::new();
    while let Some(part) = report.next().await? {
        for line in part.lines {
            for (column, cell) in report.head.columns.iter().zip(line.cells) {
                if let Some(v1::report_cell::Value::Number(count)) = cell.value {
                    counts.insert(column.clone(), count);
                }
            }
        }
    }
    Ok(counts)
}

/// The text of a version, or of a file.
async fn named_text(client: &Client, name: &str) -> Result<String, CliError> {
    let Ok(version) = name.parse::<u64>() else { return read(Path::new(name)) };
    let versions = client.compliance_policies(false).await?;
    let found = versions.into_iter().find(|policy| policy.version == version);
    let missing = || {
        let what = format!("there is no version {version} of the policy (holdfast policy history)");
        CliError::new(Exit::NotFound, what)
    };
    Ok(found.ok_or_else(missing)?.policy)
}

fn read(path: &Path) -> Result<String, CliError> {
    text::read(path, limits::POLICY_BYTES as u64)
        .map(|text| text.to_string())
        .map_err(|error| CliError::usage(format!("{}: {error}", path.display())))
}

/// All rules of a policy by section and name.
fn rules(text: &str) -> Result<BTreeMap<String, String>, CliError> {
    let policy = CompliancePolicy::parse(text)?;
    let named = policy.sections().flat_map(|(section, rules)| {
        let entries = rules.entries().into_iter();
        entries.map(move |(key, value)| (format!("{section}.{key}"), value))
    });
    Ok(named.collect())
}

#[derive(Serialize)]
struct PolicyView {
    /// 0 for the usual one, which counts where nobody has set another.
    version: u64,
    policy: String,
    /// Whether the rules of groups outside the caller's grants are left out.
    filtered: bool,
    set_by: String,
    set_at_ms: u64,
}

impl From<v1::CompliancePolicy> for PolicyView {
    fn from(policy: v1::CompliancePolicy) -> Self {
        let v1::CompliancePolicy { version, policy, filtered, set_by, set_at_ms } = policy;
        Self { version, policy, filtered, set_by, set_at_ms }
    }
}

impl Show for PolicyView {
    /// A file that `set` takes.
    fn sheet(&self) -> Sheet {
        let head = match self.version {
            0 => "# Nobody has set a policy. This one counts:".to_owned(),
            version => {
                format!("# Version {version}, set by {} at {}", self.set_by, time(self.set_at_ms))
            }
        };
        let head = if self.filtered { format!("{head}\n# {FILTERED}") } else { head };
        Sheet::new().line(head).line(self.policy.trim_end().replace("\r\n", "\n"))
    }
}

/// How many devices there are of each kind.
#[derive(Serialize)]
struct DryRunView {
    now: BTreeMap<String, u64>,
    then: BTreeMap<String, u64>,
    warnings: Vec<String>,
}

impl Show for DryRunView {
    fn sheet(&self) -> Sheet {
        let of = |counts: &BTreeMap<String, u64>, column: &str| {
            counts.get(column).copied().unwrap_or_default().to_string()
        };
        let rows = self
            .now
            .keys()
            .map(|column| [column.clone(), of(&self.now, column), of(&self.then, column)]);
        let sheet = Sheet::new().table(["devices", "now", "with this policy"], rows);
        self.warnings.iter().fold(sheet, |sheet, warning| sheet.line(format!("warning: {warning}")))
    }
}

#[derive(Serialize)]
struct HistoryView {
    versions: Vec<PolicyView>,
}

impl Show for HistoryView {
    fn sheet(&self) -> Sheet {
        let rows = self.versions.iter().map(|policy| {
            [policy.version.to_string(), time(policy.set_at_ms), policy.set_by.clone()]
        });
        Sheet::new().table(["version", "set", "by"], rows)
    }
}

/// A rule that differs; empty where there is none.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Difference {
    rule: String,
    from: String,
    to: String,
}

#[derive(Serialize)]
struct DiffView {
    differences: Vec<Difference>,
}

impl DiffView {
    fn between(from: &BTreeMap<String, String>, to: &BTreeMap<String, String>) -> Self {
        let keys: BTreeSet<_> = from.keys().chain(to.keys()).collect();
        let of =
            |rules: &BTreeMap<String, String>, key| rules.get(key).cloned().unwrap_or_default();
        let differences = keys.into_iter().map(|key| Difference {
            rule: key.clone(),
            from: of(from, key),
            to: of(to, key),
        });
        Self { differences: differences.filter(|one| one.from != one.to).collect() }
    }
}

impl Show for DiffView {
    fn sheet(&self) -> Sheet {
        if self.differences.is_empty() {
            return Sheet::new().line("both have the same rules");
        }
        self.differences.iter().fold(Sheet::new(), |sheet, one| {
            let sheet = match one.from.as_str() {
                "" => sheet,
                from => sheet.line(format!("- {} = {from}", one.rule)),
            };
            match one.to.as_str() {
                "" => sheet,
                to => sheet.line(format!("+ {} = {to}", one.rule)),
            }
        })
    }
}

#[derive(Serialize)]
struct TestView {
    policy_version: u64,
    /// What is wanted of this device.
    rules: BTreeMap<String, String>,
    /// Whether the rules of groups outside the caller's grants are left out.
    filtered: bool,
    device: DeviceView,
}

impl Show for TestView {
    fn sheet(&self) -> Sheet {
        let rules = self.rules.iter().map(|(key, value)| format!("{key} = {value}"));
        let rules = match self.rules.len() {
            0 => "none".to_owned(),
            _ => rules.collect::<Vec<_>>().join(", "),
        };
        let sheet = Sheet::new()
            .line(self.device.compliance_in_words())
            .line(format!("Version {} of the policy wants of it: {rules}", self.policy_version));
        let sheet = if self.filtered { sheet.line(FILTERED) } else { sheet };
        self.device.volumes_in_words().into_iter().fold(sheet, Sheet::line)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_names_the_rule_and_both_values() {
        let old = rules("[all]\ncipher = \"aes-128\"\ngrace_days = 7\n").unwrap();
        let new = rules("# Stricter.\n[all]\ngrace_days = 7\ncipher = \"aes-256\"\n[groups.lab]\ntpm = \"required\"").unwrap();
        let diff = DiffView::between(&old, &new);
        let sheet = diff.sheet();
        assert_eq!(
            sheet.as_str(),
            "- all.cipher = \"aes-128\"\n+ all.cipher = \"aes-256\"\n+ groups.lab.tpm = \"required\"\n"
        );
        assert!(DiffView::between(&old, &old).differences.is_empty());
    }
}
