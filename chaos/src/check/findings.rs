//! Checks anomalies found outside the operations: a panic in a log, a canary key in plaintext on a
//! disk, or a receipt that does not verify.

use super::damage::DAMAGE;
use super::index::History;
use super::verdict::CheckResult;

pub(crate) fn check(history: &History<'_>) -> CheckResult {
    let claim = "no plaintext key on any disk or in any log, no panic, and no verification failure";
    let mut result = CheckResult::new("findings", claim, "items inspected");

    // Findings about corrupted files have their own checker.
    for finding in history.findings.iter().filter(|finding| finding.checker != DAMAGE) {
        result.count();
        let description = format!("{}: {}", finding.checker, finding.what);
        if finding.bad {
            result.violate([], description);
        } else {
            result.notes.push(description);
        }
    }

    if result.checked == 0 {
        result.not_applicable("the run recorded no findings");
    }
    result
}

#[cfg(test)]
mod tests {
    use super::super::testing::HistoryBuilder;
    use super::super::verdict::Status;
    use super::*;
    use crate::history::{Event, Finding};

    fn check_findings(findings: &[(&str, bool)]) -> CheckResult {
        let mut builder = HistoryBuilder::new();
        for (checker, bad) in findings {
            let checker = (*checker).to_owned();
            let description = "in node 1's log".to_owned();
            builder.events.push(Event::Finding(Finding {
                at: 1,
                checker,
                bad: *bad,
                what: description,
            }));
        }

        check(&History::new(&builder.events))
    }

    #[test]
    fn clean_scans_pass_and_are_noted() {
        let result = check_findings(&[("plaintext", false), ("panic", false)]);
        assert_eq!((result.status, result.checked), (Status::Held, 2));
        assert_eq!(result.notes.len(), 2);
    }

    #[test]
    fn plaintext_key_and_panic_are_detected() {
        for checker in ["plaintext", "panic"] {
            let result = check_findings(&[("leak", false), (checker, true)]);
            assert_eq!(result.status, Status::Violated);
            assert!(result.violations[0].what.starts_with(checker));
        }
    }
}
