//! The dry run of a compliance policy, which the command line and the portal share.

use std::collections::BTreeMap;

use holdfast_core::domain::{CompliancePolicy, FieldError};
use holdfast_proto::v1;
use serde::Serialize;

use crate::console::{Show, TextOutput};

/// Name of the column of the enterprise compliance report that counts all devices.
const ALL_DEVICES_COLUMN: &str = "Managed Computers";
/// MBAM's non-compliance code for policy rules that contradict each other.
const CONTRADICTION: u32 = 11;

/// The number of devices per compliance status, under the current and the proposed policy.
#[derive(Serialize)]
pub struct DryRunView {
    pub now: BTreeMap<String, u64>,
    pub then: BTreeMap<String, u64>,
    pub warnings: Vec<String>,
}

impl Show for DryRunView {
    fn text_output(&self) -> TextOutput {
        let of = |counts: &BTreeMap<String, u64>, column: &str| {
            counts.get(column).copied().unwrap_or_default().to_string()
        };
        let rows = self
            .now
            .keys()
            .map(|column| [column.clone(), of(&self.now, column), of(&self.then, column)]);
        let output = TextOutput::new().table(["devices", "now", "with this policy"], rows);
        self.warnings
            .iter()
            .fold(output, |output, warning| output.line(format!("warning: {warning}")))
    }
}

/// Evaluates a policy against all devices, and collects warnings about possible mistakes. `summary`
/// runs the enterprise compliance report for a request, and returns its numbers by column name.
pub async fn dry_run<E, F>(
    text: String,
    summary: impl Fn(v1::RunReportRequest) -> F,
) -> Result<DryRunView, E>
where
    E: From<FieldError>,
    F: Future<Output = Result<BTreeMap<String, u64>, E>>,
{
    let policy = CompliancePolicy::parse(&text)?;
    let under_it = v1::RunReportRequest { policy: Some(text), ..Default::default() };
    let now = summary(v1::RunReportRequest::default()).await?;
    let then = summary(under_it.clone()).await?;
    let count = |numbers: BTreeMap<String, u64>| numbers.get(ALL_DEVICES_COLUMN).copied();
    let mut warnings = Vec::new();
    if let (Some(0), Some(1..)) = (then.get("Compliant"), then.get(ALL_DEVICES_COLUMN)) {
        warnings.push("NO DEVICE MEETS THIS POLICY".to_owned());
    }
    let contradictory = v1::RunReportRequest { reason: Some(CONTRADICTION), ..under_it };
    if let Some(devices @ 1..) = count(summary(contradictory).await?) {
        warnings.push(format!(
            "devices that can never meet it: {devices}. One section requires of them what another forbids (code {CONTRADICTION})"
        ));
    }
    let groups: Vec<_> = policy.groups().cloned().collect();
    for group in groups {
        if policy.for_groups(&[group.clone()].into()).conflict {
            warnings.push(format!(
                "[groups.{group}] contradicts [all]: no device of that group can meet both"
            ));
        }
        let of_it = v1::RunReportRequest { group: group.to_string(), ..Default::default() };
        if count(summary(of_it).await?) == Some(0) {
            warnings.push(format!("no device is in the group {group}"));
        }
    }
    if policy.sections().all(|(_, rules)| rules.entries().is_empty()) {
        warnings.push("it has no rules: no drive would have to be encrypted".to_owned());
    }
    Ok(DryRunView { now, then, warnings })
}
