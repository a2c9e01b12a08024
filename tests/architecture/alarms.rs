//! Alarms that somebody is woken by have their place in the operations manual.

const RULES: &str = include_str!("../../deploy/prometheus/holdfast.rules.yml");
const MANUAL: &str = include_str!("../../docs/troubleshoot/alerts.md");

#[test]
fn the_manual_says_what_to_do_when_an_alarm_goes_off() {
    let alarms: Vec<&str> =
        RULES.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    assert!(alarms.len() > 20, "{alarms:?}");
    let headings: Vec<&str> = MANUAL.lines().filter_map(|line| line.strip_prefix("## ")).collect();
    let named = |alarm: &str| {
        let runbook = format!("runbook: \"troubleshoot/alerts.html#{}\"", alarm.to_lowercase());
        headings.contains(&alarm) && RULES.contains(&runbook)
    };
    let unnamed: Vec<_> = alarms.into_iter().filter(|alarm| !named(alarm)).collect();
    assert_eq!(unnamed, [""; 0]);
}
