//! Checks that all servers have the same state at the same log index.

use std::collections::BTreeMap;

use super::index::History;
use super::verdict::CheckResult;

/// The digest of a node's state.
#[derive(Clone, Copy)]
struct NodeDigest<'a> {
    digest: &'a str,
    node: u64,
}

pub(crate) fn check(history: &History<'_>) -> CheckResult {
    let claim = "the digests of the servers' states are equal at equal log index";
    let mut result = CheckResult::new("digest", claim, "digests of different servers compared");

    let mut first_digests: BTreeMap<u64, NodeDigest<'_>> = BTreeMap::new();
    for sample in &history.samples {
        let Some(status) = &sample.status else { continue };
        let node = sample.node;
        if !status.divergence.is_empty() {
            result.violate([], format!("node {node} raised the alarm: {}", status.divergence));
        }

        if status.digest.is_empty() {
            continue;
        }

        let index = status.applied;
        let NodeDigest { digest, node: first_node } =
            *first_digests.entry(index).or_insert(NodeDigest { digest: &status.digest, node });
        if first_node != node {
            result.count();
        }
        if digest != status.digest {
            let problem = format!(
                "the states of node {first_node} and node {node} at log index {index} differ: \
                 {digest} and {}",
                status.digest
            );
            result.violate([], problem);
        }
    }

    if result.checked == 0 {
        result.not_checked("no two servers were seen at the same log index".to_owned());
    }
    result
}

#[cfg(test)]
mod tests {
    use super::super::testing::HistoryBuilder;
    use super::super::verdict::Status;
    use super::*;
    use crate::history::Event;

    fn valid_history() -> HistoryBuilder {
        let mut builder = HistoryBuilder::new();
        builder.sample(1, 1, 1, true, 5, "five");
        builder.sample(2, 2, 1, false, 5, "five");
        builder.sample(3, 3, 1, false, 6, "six");
        builder
    }

    #[test]
    fn equal_digests_at_equal_index_pass() {
        let builder = valid_history();
        let result = check(&History::new(&builder.events));
        assert_eq!((result.status, result.checked), (Status::Held, 1));
    }

    #[test]
    fn different_digests_are_detected_even_on_one_server() {
        for node in [2, 3] {
            let mut builder = valid_history();
            builder.sample(9, node, 1, false, 6, "seven");
            let result = check(&History::new(&builder.events));
            assert_eq!(result.status, Status::Violated);
        }
    }

    #[test]
    fn divergence_alarm_of_a_server_is_a_violation() {
        let mut builder = valid_history();
        if let Some(Event::Sample(sample)) = builder.events.last_mut() {
            sample.status.as_mut().unwrap().divergence = "differs from node 1".to_owned();
        }

        let result = check(&History::new(&builder.events));
        assert!(result.violations[0].what.contains("differs from node 1"));
    }

    #[test]
    fn no_common_log_index_gives_not_checked() {
        let mut builder = HistoryBuilder::new();
        builder.sample(1, 1, 1, true, 5, "five");
        builder.sample(3, 3, 1, false, 6, "six");

        let result = check(&History::new(&builder.events));
        assert!(matches!(result.status, Status::NotChecked { .. }));
    }
}
