//! Tests on small histories, and property tests against the brute-force checker.

use super::super::naive::linearizable;
use super::super::testing::{
    DEVICE, HistoryBuilder, VOLUME, device, disclose, disclosed, escrow, id, ok, receipt, refused,
    unknown,
};
use super::super::verdict::Status;
use super::*;
use crate::history::{Call, Position, Reply};
use holdfast_core::testing::property_config;
use proptest::prelude::*;

fn checked(builder: &HistoryBuilder) -> CheckResult {
    check(&History::new(&builder.events))
}

#[track_caller]
fn assert_passes(builder: &HistoryBuilder) {
    let result = checked(builder);
    assert_eq!(result.status, Status::Held, "{result:?}");
}

#[track_caller]
fn assert_violated(builder: &HistoryBuilder) -> CheckResult {
    let result = checked(builder);
    assert_eq!(result.status, Status::Violated, "{result:?}");
    result
}

const READ: Call = Call::ReadDevice { device: DEVICE };

#[test]
fn sequential_writes_and_reads_pass() {
    let mut builder = HistoryBuilder::new();
    builder.call(1, 2, READ, device(0, 0, 1));
    builder.call(3, 4, escrow(1, 0), receipt(1, 1, 2));
    builder.call(5, 6, READ, device(1, 1, 2));
    builder.call(7, 8, escrow(2, 0), refused("STALE_VERSION"));
    builder.call(9, 10, escrow(3, 1), receipt(3, 2, 3));
    builder.call(11, 12, disclose(1, 1), disclosed(1, 1, 4));
    builder.call(13, 14, READ, device(2, 3, 4));

    assert_passes(&builder);
    assert!(checked(&builder).checked >= 6);
}

#[test]
fn stale_read_is_detected_and_its_operation_reported() {
    let mut builder = HistoryBuilder::new();
    builder.call(1, 2, escrow(1, 0), receipt(1, 1, 1));
    let read = builder.call(3, 4, READ, device(0, 0, 1));

    let result = assert_violated(&builder);
    assert_eq!(result.violations[0].ops, [read]);
    assert!(result.violations[0].what.contains("version 1"), "{result:?}");
}

#[test]
fn two_writes_on_the_same_version_are_detected() {
    let mut builder = HistoryBuilder::new();
    builder.call(1, 9, escrow(1, 0), receipt(1, 1, 1));
    builder.call(1, 9, escrow(2, 0), receipt(2, 1, 2));
    assert_violated(&builder);
}

#[test]
fn non_monotonic_read_is_detected() {
    let mut builder = HistoryBuilder::new();
    builder.call(1, 20, escrow(1, 0), receipt(1, 1, 1));
    builder.call(2, 3, READ, device(1, 1, 1));
    assert_passes(&builder);

    builder.call(4, 5, READ, device(0, 0, 1));
    assert_violated(&builder);
}

#[test]
fn indeterminate_write_takes_effect_at_most_once() {
    let mut builder = HistoryBuilder::new();
    builder.call(1, 2, escrow(1, 0), unknown());
    builder.call(3, 4, READ, device(0, 0, 1));
    assert_passes(&builder);

    builder.call(50, 51, READ, device(1, 1, 2));
    assert_passes(&builder);

    builder.call(52, 53, READ, device(0, 0, 2));
    assert_violated(&builder);
}

#[test]
fn indeterminate_write_cannot_precede_its_invocation() {
    let mut builder = HistoryBuilder::new();
    builder.call(1, 2, READ, device(1, 1, 1));
    builder.call(3, 4, escrow(1, 0), unknown());
    assert_violated(&builder);
}

#[test]
fn retries_with_one_request_id_are_one_write() {
    let mut builder = HistoryBuilder::new();
    builder.call(1, 2, escrow(1, 0), unknown());
    builder.call(3, 4, READ, device(1, 1, 1));
    builder.call(5, 6, escrow(2, 1), receipt(2, 2, 2));
    // The retry returns the original receipt, although the volume has a newer version.
    builder.call(7, 8, escrow(1, 0), receipt(1, 1, 1));
    builder.call(9, 10, READ, device(2, 2, 2));
    assert_passes(&builder);
}

#[test]
fn unjustified_stale_version_refusal_is_detected() {
    let mut builder = HistoryBuilder::new();
    builder.call(1, 2, escrow(1, 0), refused("STALE_VERSION"));
    assert_violated(&builder);

    let mut builder = HistoryBuilder::new();
    builder.call(1, 2, escrow(1, 0), receipt(1, 1, 1));
    builder.call(3, 4, escrow(1, 0), refused("STALE_VERSION"));
    assert_violated(&builder);
}

#[test]
fn search_and_disclosure_respect_real_time_order() {
    let find = |query: String| Call::Find { request: id(0x999), query };
    let search_reply = |keys: Vec<(Uuid, u32)>| {
        ok(Reply::Find { keys, audit: 1, position: Position { term: 1, index: 5 } })
    };
    let key = id(0x2001);
    let queries = [key.to_string(), format!("volume {DEVICE} {VOLUME}"), "00000000".to_owned()];

    for query in queries {
        let mut builder = HistoryBuilder::new();
        builder.call(1, 2, escrow(1, 0), receipt(1, 1, 1));
        builder.call(3, 4, find(query.clone()), search_reply(vec![(key, 1)]));
        assert_passes(&builder);

        builder.call(5, 6, find(query.clone()), search_reply(vec![]));
        assert_violated(&builder);

        let mut builder = HistoryBuilder::new();
        builder.call(1, 2, find(query), search_reply(vec![(key, 1)]));
        builder.call(3, 4, escrow(1, 0), receipt(1, 1, 1));
        assert_violated(&builder);
    }

    let mut builder = HistoryBuilder::new();
    builder.call(1, 2, escrow(1, 0), receipt(1, 1, 1));
    builder.call(3, 4, disclose(1, 0), refused("UNKNOWN_KEY"));
    assert_violated(&builder);

    let mut builder = HistoryBuilder::new();
    builder.call(1, 2, escrow(1, 0), receipt(1, 1, 1));
    builder.call(3, 4, disclose(1, 1), disclosed(7, 1, 4));
    let result = assert_violated(&builder);
    assert!(result.violations[0].what.contains("not one that was escrowed"), "{result:?}");
}

#[test]
fn search_that_hits_the_step_limit_is_undecided() {
    let mut builder = HistoryBuilder::new();
    for number in 1..9 {
        builder.call(1, 100, escrow(number, 0), unknown());
    }
    builder.call(2, 99, READ, device(1, 8, 1));

    let result = check_with(&History::new(&builder.events), 3);
    assert!(matches!(result.status, Status::Undecided { .. }), "{result:?}");
    assert_passes(&builder);
}

#[test]
fn long_history_of_one_volume_is_checked_quickly() {
    let mut builder = HistoryBuilder::new();
    for version in 0..2000_u32 {
        let at = u64::from(version) * 10;
        let number = u128::from(version) + 1;
        builder.call(at + 1, at + 6, escrow(number, version), receipt(number, version + 1, at));
        // Add a competing write with an unknown outcome, and overlapping reads.
        if version % 50 == 0 {
            builder.call(at + 1, at + 6, escrow(number + 100_000, version + 1), unknown());
        }
        builder.call(at + 2, at + 14, READ, device(version + 1, number, at));
    }

    assert_passes(&builder);
}

/// The random numbers that determine one simulated operation.
#[derive(Debug, Clone, Copy)]
struct Choice {
    start: u8,
    /// Determines the time from the invocation to the effect.
    before: u8,
    /// Determines the time from the effect to the completion.
    after: u8,
    kind: u8,
}

fn choice(start: impl Strategy<Value = u8>) -> impl Strategy<Value = Choice> {
    (start, any::<u8>(), any::<u8>(), any::<u8>()).prop_map(|(start, before, after, kind)| Choice {
        start,
        before,
        after,
        kind,
    })
}

/// Simulates a register from the given random numbers and returns its operations. Each operation
/// takes effect at a point between its invocation and its completion.
fn simulate_register(choices: &[Choice]) -> Vec<Op> {
    let mut moments: Vec<(u64, usize)> = Vec::new();
    let mut ops: Vec<Op> = Vec::new();
    for (at, Choice { start, before, after, kind }) in choices.iter().enumerate() {
        let call = u64::from(*start) * 4;
        let moment = call + u64::from(*before % 40);
        let end = moment + u64::from(*after % 40);
        moments.push((moment, at));

        let action = match kind % 8 {
            0..=3 => {
                RegisterAction::Write { expected: 0, protector: id(u128::from(at as u64) + 1) }
            }
            4 | 5 => RegisterAction::Read(Register::EMPTY),
            6 => RegisterAction::Stale { expected: u32::from(kind / 64), refused_write: None },
            _ => RegisterAction::Effects { some: vec![], none: vec![] },
        };
        ops.push(Op { id: at as u64, call, end: Some(end), action });
    }
    moments.sort_unstable();

    let mut register = Register::EMPTY;
    let mut written: Vec<usize> = Vec::new();
    let writes: Vec<usize> = (0..ops.len())
        .filter(|at| matches!(ops[*at].action, RegisterAction::Write { .. }))
        .collect();

    for (_, at) in moments {
        let lost = choices[at].kind >= 200;
        let op = &mut ops[at];
        match &mut op.action {
            // The response was lost, so the write may or may not have taken effect.
            RegisterAction::Write { .. } if lost && choices[at].after.is_multiple_of(2) => {
                op.end = None
            }
            RegisterAction::Write { expected, protector } => {
                *expected = register.version;
                register = Register { version: register.version + 1, protector: *protector };
                written.push(at);
                if lost {
                    op.end = None;
                }
            }
            RegisterAction::Read(answer) => *answer = register,
            RegisterAction::Stale { expected, .. } => {
                if *expected == register.version {
                    *expected += 1;
                }
            }
            RegisterAction::Effects { some, none } => {
                *some = written.iter().take(2).map(|write| vec![*write]).collect();
                *none = writes.iter().copied().filter(|at| !written.contains(at)).collect();
            }
        }
    }

    ops
}

/// Alters the result of one operation.
fn mutated(mut ops: Vec<Op>, index: usize, value: u8) -> Vec<Op> {
    let length = ops.len().max(1);
    if let Some(op) = ops.get_mut(index % length) {
        match &mut op.action {
            RegisterAction::Write { expected, .. } => *expected = u32::from(value % 4),
            RegisterAction::Read(answer) => answer.version = u32::from(value % 4),
            RegisterAction::Stale { expected, .. } => *expected = u32::from(value % 4),
            RegisterAction::Effects { some, none } => *none = some.concat(),
        }
    }
    ops
}

proptest! {
    #![proptest_config(property_config(600))]

    #[test]
    fn history_of_a_correct_register_is_always_accepted(
        choices in prop::collection::vec(choice(any::<u8>()), 1..40),
    ) {
        let result = search(&simulate_register(&choices), MAX_SEARCH_STEPS);
        prop_assert_eq!(result, SearchResult::Linearizable);
    }

    #[test]
    fn search_agrees_with_brute_force(
        choices in prop::collection::vec(choice(0_u8..20), 1..8),
        mutations in prop::collection::vec((0_usize..8, any::<u8>()), 0..3),
    ) {
        let mut ops = simulate_register(&choices);
        for (index, value) in mutations {
            ops = mutated(ops, index, value);
        }

        let result = search(&ops, MAX_SEARCH_STEPS);
        prop_assert!(result != SearchResult::Undecided);
        prop_assert_eq!(result == SearchResult::Linearizable, linearizable(&ops), "{:?}", ops);
    }
}
