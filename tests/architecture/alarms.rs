//! Checks that the manual documents the response to alerts that page an administrator.

const RULES: &str = include_str!("../../deploy/prometheus/holdfast.rules.yml");
const MANUAL: &str = include_str!("../../docs/troubleshoot/alerts.md");

#[test]
fn manual_documents_the_response_to_alerts() {
    let alarms: Vec<&str> =
        RULES.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    assert_eq!(alarms.len(), RULES.matches("expr:").count(), "{alarms:?}");
    let headings: Vec<&str> = MANUAL.lines().filter_map(|line| line.strip_prefix("## ")).collect();
    let named = |alarm: &str| {
        let runbook = format!("runbook: \"troubleshoot/alerts.html#{}\"", alarm.to_lowercase());
        headings.contains(&alarm) && RULES.contains(&runbook)
    };
    let unnamed: Vec<_> = alarms.into_iter().filter(|alarm| !named(alarm)).collect();
    assert_eq!(unnamed, [""; 0]);
}
