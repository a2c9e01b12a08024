//! Checks membership changes: acknowledged changes persist, changes that must succeed do so, and
//! changes that cannot succeed are not acknowledged.

use std::collections::BTreeMap;

use super::index::History;
use super::verdict::CheckResult;
use crate::history::{Change, ChangeEvent, Event, Expect, Members, seconds};

/// A server's expected role, derived from the acknowledged changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExpectedRole {
    Learner,
    Voter,
    /// Removal is permanent.
    Removed,
    /// A change of this server may or may not have taken effect.
    Indeterminate,
}

pub(crate) fn check(history: &History<'_>) -> CheckResult {
    let claim = "acknowledged membership changes persist; with one server faulty each completes \
         in time; without a majority none is acknowledged";
    let mut result = CheckResult::new("members", claim, "changes and reported memberships");

    let initial_nodes = history.begin.map(|begin| begin.nodes.as_slice()).unwrap_or_default();
    let mut roles: BTreeMap<u64, ExpectedRole> =
        initial_nodes.iter().map(|id| (*id, ExpectedRole::Voter)).collect();
    let mut slowest = 0;
    for event in &history.memberships {
        match event {
            Event::Change(change) => {
                check_outcome(change, &mut result);
                apply_change(change, &mut roles);
                if change.failed.is_none() {
                    slowest = slowest.max(change.until.saturating_sub(change.at));
                }
            }
            Event::Members(members) => check_membership(members, &roles, &mut result),
            _ => {}
        }
    }

    if slowest > 0 {
        result.notes.push(format!("the slowest change took {:.2} s", seconds(slowest)));
    }
    if result.checked == 0 {
        result.not_applicable("no change was asked for");
    }

    result
}

fn check_outcome(event: &ChangeEvent, result: &mut CheckResult) {
    let ChangeEvent { at, until, change, expect, attempts, failed } = event;
    let from = seconds(*at);

    match (expect, failed) {
        (Expect::Made { within_ms }, failed) => {
            let took = until.saturating_sub(*at);
            let in_time = failed.is_none() && took <= within_ms.saturating_mul(1000);
            result.require(in_time, &[], || {
                format!(
                    "{change:?} was not made within {} s of {from:.1} s, asked for {attempts} \
                     times: {}",
                    within_ms / 1000,
                    failed.as_deref().unwrap_or("it was late")
                )
            });
        }
        (Expect::NotMade, failed) => {
            result.require(failed.is_some(), &[], || {
                format!("{change:?} was acknowledged at {from:.1} s without a majority")
            });
        }
    }
}

fn apply_change(event: &ChangeEvent, roles: &mut BTreeMap<u64, ExpectedRole>) {
    let (id, role) = match event.change {
        Change::AddLearner(id) => (id, ExpectedRole::Learner),
        Change::Promote(id) => (id, ExpectedRole::Voter),
        Change::Remove(id) => (id, ExpectedRole::Removed),
        Change::Transfer(_) => return,
    };

    // A retried change may have taken effect long before. Adding a learner therefore does not
    // demote a voter, and no change brings back a removed server.
    let previous = roles.get(&id).copied();
    let role = if previous == Some(ExpectedRole::Removed) {
        ExpectedRole::Removed
    } else if event.failed.is_some() {
        ExpectedRole::Indeterminate
    } else if previous == Some(ExpectedRole::Voter) && role == ExpectedRole::Learner {
        ExpectedRole::Voter
    } else {
        role
    };
    roles.insert(id, role);
}

fn check_membership(
    members: &Members,
    roles: &BTreeMap<u64, ExpectedRole>,
    result: &mut CheckResult,
) {
    let Members { at, by, voters, learners } = members;
    let at = seconds(*at);

    for (id, role) in roles {
        let votes = voters.contains(id);
        let learns = learners.contains(id);
        let holds = match role {
            ExpectedRole::Voter => votes,
            ExpectedRole::Learner => votes || learns,
            ExpectedRole::Removed => !votes && !learns,
            ExpectedRole::Indeterminate => true,
        };

        result.require(holds, &[], || {
            format!(
                "node {id} was acknowledged to be {}, but at {at:.1} s node {by} reports: voters \
                 {voters:?}, learners {learners:?}",
                match role {
                    ExpectedRole::Voter => "a voter",
                    ExpectedRole::Learner => "a learner",
                    ExpectedRole::Removed | ExpectedRole::Indeterminate => "removed",
                }
            )
        });
    }

    for id in voters.iter().chain(learners).filter(|id| !roles.contains_key(id)) {
        let problem =
            format!("node {id} is a member at {at:.1} s by node {by}, and was never added");
        result.violate([], problem);
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{HistoryBuilder, assert_first_violation};
    use super::super::verdict::Status;
    use super::*;
    use Change::{AddLearner, Promote, Remove, Transfer};

    const MADE: Expect = Expect::Made { within_ms: 30_000 };

    fn changes(
        changes: &[(Change, Expect, bool)],
        voters: &[u64],
        learners: &[u64],
    ) -> CheckResult {
        let mut builder = HistoryBuilder::new();
        for (change, expect, done) in changes {
            let failed = (!done).then(|| "no leader".to_owned());
            let change = *change;
            let expect = *expect;
            builder.events.push(Event::Change(ChangeEvent {
                at: 1_000_000,
                until: 2_000_000,
                change,
                expect,
                attempts: 1,
                failed,
            }));
        }

        let voters = voters.to_vec();
        let learners = learners.to_vec();
        builder.events.push(Event::Members(Members { at: 3_000_000, by: 1, voters, learners }));
        check(&History::new(&builder.events))
    }

    #[test]
    fn persistent_changes_pass() {
        let acknowledged =
            [(AddLearner(4), MADE, true), (Promote(4), MADE, true), (Transfer(2), MADE, true)];
        let result = changes(&acknowledged, &[1, 2, 3, 4], &[]);
        assert_eq!(result.status, Status::Held, "{result:?}");

        let unacknowledged = [(AddLearner(4), Expect::NotMade, false)];
        for learners in [&[][..], &[4]] {
            let result = changes(&unacknowledged, &[1, 2, 3], learners);
            assert_eq!(result.status, Status::Held, "nobody knows whether it was made: {result:?}");
        }
    }

    #[test]
    fn lost_acknowledged_change_is_detected() {
        let added = (AddLearner(4), MADE, true);
        let words = "acknowledged to be";
        assert_first_violation(&changes(&[added], &[1, 2, 3], &[]), words);
        assert_first_violation(
            &changes(&[added, (Promote(4), MADE, true)], &[1, 2, 3], &[4]),
            words,
        );
        assert_first_violation(&changes(&[(Remove(3), MADE, true)], &[1, 2, 3], &[]), words);
        assert_first_violation(&changes(&[], &[1, 2], &[]), words);
        assert_first_violation(&changes(&[], &[1, 2, 3, 9], &[]), "never added");
    }

    #[test]
    fn return_of_a_removed_node_is_detected() {
        let back = [(Remove(3), MADE, true), (AddLearner(3), MADE, true)];
        assert_first_violation(&changes(&back, &[1, 2], &[3]), "acknowledged to be removed");
    }

    #[test]
    fn unexpected_failure_or_success_of_a_change_is_detected() {
        assert_first_violation(
            &changes(&[(Promote(4), MADE, false)], &[1, 2, 3], &[]),
            "not made within 30 s",
        );

        let late = Expect::Made { within_ms: 900 };
        assert_first_violation(&changes(&[(Remove(3), late, true)], &[1, 2], &[]), "it was late");

        let hopeless = [(Remove(3), Expect::NotMade, true)];
        assert_first_violation(&changes(&hopeless, &[1, 2], &[]), "without a majority");
    }
}
