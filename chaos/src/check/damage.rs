//! Checks that a server with corrupted files behaves as the operations manual describes and reports
//! the corruption.

use super::index::History;
use super::verdict::CheckResult;
use super::windows::windows;

/// Value of `checker` in the findings that this checker evaluates.
pub(crate) const DAMAGE: &str = "damage";
/// The group of the faults that corrupt files. Each of these faults records one finding for this
/// checker.
const GROUP: &str = "damage";

pub(crate) fn check(history: &History<'_>) -> CheckResult {
    let claim = "a server handles corrupted files as documented: it refuses to start or rebuilds \
         them, and logs it";
    let mut result = CheckResult::new("damage", claim, "damaged servers");

    for finding in history.findings.iter().filter(|finding| finding.checker == DAMAGE) {
        result.count();
        if finding.bad {
            result.violate([], finding.what.clone());
        } else {
            result.notes.push(finding.what.clone());
        }
    }

    let damaged_servers = windows(history)
        .into_iter()
        .filter(|window| {
            let kind = crate::fault::find_kind(&window.kind);
            window.installed() && kind.is_some_and(|kind| kind.group == GROUP)
        })
        .count() as u64;
    if damaged_servers > result.checked {
        let unseen = damaged_servers - result.checked;
        result.not_checked(format!("the reaction of {unseen} damaged servers was not checked"));
    }

    if result.checked == 0 {
        result.not_applicable("no file was damaged");
    }

    result
}

#[cfg(test)]
mod tests {
    use super::super::testing::HistoryBuilder;
    use super::super::verdict::{Judgement, Status};
    use super::*;
    use crate::check::check_events;
    use crate::history::{Event, Finding};

    fn history_with(bad: Option<bool>) -> HistoryBuilder {
        let mut builder = HistoryBuilder::new();
        builder.fault(1, "rot-wal", &[1], 10, 20);
        if let Some(bad) = bad {
            let checker = DAMAGE.to_owned();
            let description = "it started".to_owned();
            builder.events.push(Event::Finding(Finding {
                at: 15,
                checker,
                bad,
                what: description,
            }));
        }
        builder
    }

    #[test]
    fn documented_reaction_to_corruption_passes() {
        let builder = history_with(Some(false));
        let result = check(&History::new(&builder.events));
        assert_eq!((result.status, result.checked), (Status::Held, 1));
    }

    #[test]
    fn starting_on_a_corrupt_wal_fails_the_run() {
        let verdict = check_events(&history_with(Some(true)).events);
        assert_eq!(verdict.judgement, Judgement::Red);
        assert!(verdict.violated().contains(&"damage"), "{:?}", verdict.violated());
    }

    #[test]
    fn corruption_without_a_finding_gives_not_checked() {
        let builder = history_with(None);
        let result = check(&History::new(&builder.events));
        assert!(matches!(result.status, Status::NotChecked { .. }), "{result:?}");
    }
}
