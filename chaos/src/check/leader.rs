//! Checks that each term has at most one leader.

use std::collections::BTreeMap;

use super::index::History;
use super::verdict::CheckResult;

pub(crate) fn check(history: &History<'_>) -> CheckResult {
    let claim = "no two servers lead in the same term, and a former leader never returns to an \
         earlier term";
    let mut result = CheckResult::new("leader", claim, "samples of servers");

    let mut leaders: BTreeMap<u64, u64> = BTreeMap::new();
    let mut last_led_terms: BTreeMap<u64, u64> = BTreeMap::new();
    let mut samples: Vec<_> = history.samples.iter().collect();
    samples.sort_by_key(|sample| sample.at);

    for sample in samples {
        let Some(status) = &sample.status else { continue };
        let node = sample.node;
        let term = status.term;
        result.count();

        // A server that was started from a disk copy is back in the term in which the copy was
        // taken. It is therefore exempt from this check until it has caught up.
        if let Some(led_term) = last_led_terms.get(&node)
            && *led_term > term
            && !status.copied
        {
            // A leader has persisted its vote, so a lower term means that the vote was lost.
            result.violate(
                [],
                format!("node {node} led in term {led_term} and is in term {term} later"),
            );
        }

        if !status.leads {
            continue;
        }
        last_led_terms.insert(node, term);
        let other = *leaders.entry(term).or_insert(node);
        if other != node {
            result.violate([], format!("node {other} and node {node} both lead in term {term}"));
        }
    }

    let terms = leaders.len();
    result.notes.push(format!("{terms} terms with a leader were seen"));
    if terms == 0 {
        result.not_checked("no sample shows a leader".to_owned());
    }

    result
}

#[cfg(test)]
mod tests {
    use super::super::testing::HistoryBuilder;
    use super::super::verdict::Status;
    use super::*;

    fn check_with_sample(node: u64, term: u64, leads: bool) -> CheckResult {
        let mut builder = HistoryBuilder::new();
        builder.sample(1, 1, 3, true, 1, "");
        builder.sample(2, 2, 3, false, 1, "");
        builder.sample(3, 2, 4, true, 1, "");
        // The old leader has not yet learnt of the new term.
        builder.sample(4, 1, 3, true, 1, "");
        builder.sample(5, node, term, leads, 1, "");
        check(&History::new(&builder.events))
    }

    #[test]
    fn stale_leader_in_an_older_term_passes() {
        assert_eq!(check_with_sample(3, 4, false).status, Status::Held);
    }

    #[test]
    fn two_leaders_in_one_term_are_detected() {
        assert!(check_with_sample(3, 4, true).violations[0].what.contains("both lead in term 4"));
    }

    #[test]
    fn term_regression_of_a_former_leader_is_detected() {
        assert!(check_with_sample(2, 3, false).violations[0].what.contains("led in term 4"));
    }

    #[test]
    fn run_without_an_observed_leader_gives_not_checked() {
        let mut builder = HistoryBuilder::new();
        builder.sample(1, 1, 3, false, 1, "");

        let result = check(&History::new(&builder.events));
        assert!(matches!(result.status, Status::NotChecked { .. }));
    }
}
