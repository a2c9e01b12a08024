//! Property tests with random interleavings of requests, approvals, disclosures, quotas, mass
//! recoveries and non-monotonic clocks.

use std::collections::BTreeMap;

use holdfast_core::testing::{cases, property_config};
use proptest::prelude::*;

use super::model::{ControlOperation, DisclosureBasis, KEYS, Model, PEOPLE, Quotas, Suspension};
use super::*;

/// Generates either one of the first numbers, or an offset from the last number.
fn number() -> impl Strategy<Value = u64> {
    prop_oneof![1 => 0_u64..4, 3 => (0_u64..4).prop_map(|back| u64::MAX - back)]
}

fn operation() -> impl Strategy<Value = ControlOperation> {
    let key = || prop::sample::select(KEYS.to_vec());
    prop_oneof![
        8 => key().prop_map(|key| ControlOperation::Disclose(key, None)),
        8 => (key(), number())
            .prop_map(|(key, approval)| ControlOperation::Disclose(key, Some(approval))),
        5 => key().prop_map(ControlOperation::Request),
        6 => (number(), prop::bool::weighted(0.8))
            .prop_map(|(approval, approve)| ControlOperation::Decide(approval, approve)),
        1 => (1_u32..5, 1_u32..7, any::<bool>()).prop_map(|(requester, cluster, marked)| {
            ControlOperation::Policy(Quotas { requester, cluster }, marked)
        }),
        2 => (5_u64..90).prop_map(ControlOperation::Propose),
        4 => number().prop_map(ControlOperation::ApproveChange),
        1 => number().prop_map(ControlOperation::End),
        1 => Just(ControlOperation::ApplyDue),
    ]
}

/// An operation and the way in which it is sent.
#[derive(Debug, Clone)]
struct Step {
    /// The position of the actor in [`PEOPLE`].
    person: usize,
    /// The change of the proposing node's clock before the operation.
    tick: i64,
    operation: ControlOperation,
    is_sent_twice: bool,
}

fn step() -> impl Strategy<Value = Step> {
    let tick = prop_oneof![
        40 => 0_i64..60_000,
        4 => -3_600_000_i64..0,
        6 => 60_000_i64..5_000_000,
        1 => prop::sample::select(vec![25 * 3_600_000_i64, 170 * 3_600_000]),
    ];

    (0..PEOPLE.len(), tick, operation(), prop::bool::weighted(0.1)).prop_map(
        |(person, tick, operation, is_sent_twice)| Step { person, tick, operation, is_sent_twice },
    )
}

/// Resolves an offset from the end, once the number of items is known.
fn resolve(number: u64, last: usize) -> u64 {
    let last = last as u64;
    if number < 4 { number } else { last.saturating_sub(u64::MAX - number) }
}

/// Chooses an actor that is usually permitted to perform the operation.
fn suitable_actor(person: usize, operation: &ControlOperation, model: &Model) -> usize {
    match operation {
        ControlOperation::Disclose(_, Some(number)) if person != 3 => {
            let approval =
                usize::try_from(*number).ok().and_then(|n| model.requested.get(n.checked_sub(1)?));
            approval.map_or(person, |approval| approval.requester)
        }
        ControlOperation::Disclose(..) | ControlOperation::Request(_) => [0, 1, 4, 0, 4][person],
        ControlOperation::Decide(..) => [1, 1, 2, 3, 4][person],
        _ => [2, 3, 2, 3, 4][person],
    }
}

fn body(operation: &ControlOperation, model: &Model) -> CommandBody {
    match operation {
        ControlOperation::Disclose(key, None) => by_hugo(*key),
        ControlOperation::Disclose(key, Some(0)) => by_hugo(*key),
        ControlOperation::Disclose(key, Some(number)) => disclose_by(*key, *number),
        ControlOperation::Request(key) => request_approval(*key),
        ControlOperation::Decide(number, approve) => decide_approval((*number).max(1), *approve),
        ControlOperation::Policy(quotas, mark) => set_policy(model.revision, |parts| {
            parts.requester_hour = quotas.requester;
            parts.cluster_hour = quotas.cluster;
            if *mark {
                with_dual_control(parts);
            }
        }),
        ControlOperation::Propose(minutes) => start_mass_recovery(*minutes),
        ControlOperation::End(number) => CommandBody::EndMassRecovery(*number),
        ControlOperation::ApproveChange(number) => CommandBody::ApproveChange(*number),
        ControlOperation::ApplyDue => CommandBody::ApplyDueChanges,
    }
}

fn resolved(operation: &ControlOperation, model: &Model) -> ControlOperation {
    let requests = model.requested.len();
    let proposals = model.proposals.len();

    match operation {
        ControlOperation::Disclose(key, Some(number)) => {
            // Usually pick the key for which the approval was requested.
            let picks_requested_key = *number > u64::MAX - 3;
            let number = resolve(*number, requests);
            let approval =
                usize::try_from(number).ok().and_then(|n| model.requested.get(n.checked_sub(1)?));
            let key =
                approval.filter(|_| picks_requested_key).map_or(*key, |approval| approval.key);
            ControlOperation::Disclose(key, Some(number).filter(|number| *number > 0))
        }
        ControlOperation::Decide(number, approve) => {
            ControlOperation::Decide(resolve(*number, requests).max(1), *approve)
        }
        ControlOperation::ApproveChange(number) => {
            ControlOperation::ApproveChange(resolve(*number, model.changes as usize))
        }
        ControlOperation::End(number) => ControlOperation::End(resolve(*number, proposals)),
        other => other.clone(),
    }
}

fn set_up() -> Vec<(Actor, CommandBody)> {
    let mut bodies = vec![(operator(ROOT), bootstrap())];
    for (grantee, roles) in PEOPLE {
        bodies.extend(roles.iter().map(|role| (operator(ROOT), grant(grantee, *role))));
    }

    let first = |parts: &mut PolicyParts| {
        parts.requester_hour = 3;
        parts.cluster_hour = 5;
        with_dual_control(parts);
    };
    bodies.extend([
        (operator(ROOT), agent_ca(1, 1)),
        (operator(ROOT), issue_for(1, group("vip", 1))),
        (node(1), enrol_of(1, 2, 1, 1)),
        (agent(1), CommandBody::Escrow(escrow_of(1, 1, 1, 0, 1))),
        (agent(2), CommandBody::Escrow(escrow_of(2, 1, 4, 0, 1))),
        (operator(ROOT), CommandBody::SetMode(Mode::TwoPerson)),
        (operator(RUTH), CommandBody::ApproveChange(1)),
        (operator(ROOT), set_policy(0, first)),
        (operator(RUTH), CommandBody::ApproveChange(2)),
    ]);

    bodies
}

const START_MS: u64 = 500_000 * HOUR;

/// The result of running steps on the model.
struct ModelRun {
    model: Model,
    log: Vec<Entry>,
    /// The expected outcome of each entry after the setup.
    expected: Vec<Result<(), &'static str>>,
}

/// Runs the steps on the model.
fn run_model(steps: &[Step]) -> ModelRun {
    let mut model = Model::new(START_MS);
    let mut expected = Vec::new();
    let mut log = Vec::new();

    let mut add = |actor, body, time| {
        let request_id = request(log.len() as u64 + 1);
        let command = Command {
            salt: Default::default(),
            address: None,
            actor,
            certificate: None,
            claims: Default::default(),
            request_id,
            time: at(time),
            body,
        };
        log.push(Entry::Command(codec::encode_command(&command)));
    };

    for (actor, body) in set_up() {
        add(actor, body, START_MS);
    }

    let mut clock = START_MS;
    for Step { person, tick, operation, is_sent_twice } in steps {
        clock = clock.saturating_add_signed(*tick);
        for _ in 0..=u8::from(*is_sent_twice) {
            let operation = resolved(operation, &model);
            let person = suitable_actor(*person, &operation, &model);
            let actor = if matches!(operation, ControlOperation::ApplyDue) {
                node(1)
            } else {
                operator(PEOPLE[person].0)
            };

            add(actor, body(&operation, &model), clock);
            expected.push(model.apply(person, clock, &operation));
        }
    }

    ModelRun { model, log, expected }
}

/// Checks the invariants that must hold regardless of the details of the rules.
fn check_invariants(model: &Model) {
    let disclosures = &model.disclosed;
    for (index, disclosure) in disclosures.iter().enumerate() {
        let before = |requester: Option<usize>| {
            let within = |earlier: &&model::Disclosed| {
                earlier.basis == DisclosureBasis::Quota
                    && disclosure.at - earlier.at < HOUR
                    && requester.is_none_or(|requester| earlier.requester == requester)
            };
            disclosures[..=index].iter().filter(within).count() as u32
        };

        match disclosure.basis {
            DisclosureBasis::Quota => {
                let quotas = disclosure.quotas;
                assert!(before(Some(disclosure.requester)) <= quotas.requester, "{disclosure:?}");
                assert!(before(None) <= quotas.cluster, "{disclosure:?}");
                assert!(!(disclosure.marked && disclosure.key == KEYS[1]), "{disclosure:?}");
            }
            DisclosureBasis::Approval(number) => {
                let approval = &model.requested[usize::try_from(number).unwrap() - 1];
                assert_eq!(
                    (approval.requester, approval.key, approval.used),
                    (disclosure.requester, disclosure.key, 1)
                );
                assert!(
                    approval.approved_by.is_some_and(|approver| approver != disclosure.requester),
                    "{approval:?}"
                );
                assert!(disclosure.at < approval.end, "{disclosure:?} {approval:?}");
            }
            DisclosureBasis::MassRecovery => {
                let covers = |proposal: &model::Proposal| {
                    let Some(Suspension { approver, start, end }) = proposal.suspension else {
                        return false;
                    };

                    // A disclosure in the same millisecond as the end of the mass recovery preceded
                    // the end in the log.
                    let is_before_end =
                        disclosure.at < end || proposal.ended && disclosure.at == end;
                    approver != proposal.proposer && start <= disclosure.at && is_before_end
                };

                assert!(model.proposals.iter().any(covers), "{disclosure:?}");
                assert!(!(disclosure.marked && disclosure.key == KEYS[1]), "{disclosure:?}");
            }
        }
    }
}

/// Returns the successful disclosures in the audit log.
fn audited_disclosures(store: &MemoryStore) -> Vec<AuditRecord> {
    let mut records = query::audit_records(store, 0, u64::MAX, usize::MAX).unwrap();
    records.retain(|record| {
        record.action == AuditAction::Disclose && record.outcome == AuditOutcome::Ok
    });
    records
}

fn check_record(store: &MemoryStore, model: &Model) {
    let records = audited_disclosures(store);
    assert_eq!(records.len(), model.disclosed.len());

    for (record, disclosure) in records.iter().zip(&model.disclosed) {
        let actor = record.actor.as_ref().unwrap().to_string();
        assert_eq!(actor, format!("operator/{}", PEOPLE[disclosure.requester].0));
        assert_eq!(record.protector.unwrap(), protector(disclosure.key));

        let detail = record.details.to_string();
        match disclosure.basis {
            DisclosureBasis::Quota => assert_eq!(detail, ""),
            DisclosureBasis::Approval(number) => {
                let begins = format!("approval {number} by operator/");
                assert!(detail.starts_with(&begins), "{detail}");
            }
            DisclosureBasis::MassRecovery => {
                assert!(detail.starts_with("mass recovery "), "{detail}")
            }
        }
    }
}

fn positioned(log: &[Entry], first: usize) -> Vec<(Position, Entry)> {
    let entries = log.iter().cloned().zip(first as u64..);
    entries.map(|(entry, index)| (Position { term: 1, index }, entry)).collect()
}

fn machine(store: MemoryStore) -> Machine<MemoryStore> {
    let mut machine = Machine::open(std::sync::Arc::new(store)).unwrap();
    machine.seed_groups([group_name("vip")].into()).unwrap();
    machine
}

/// Returns a store with the same records, as if a snapshot had been installed.
fn restored(from: &MemoryStore) -> MemoryStore {
    let store = MemoryStore::default();
    let records = from.records().into_iter();
    let records = records.map(|(table, (key, value))| ((table, key), Some(value)));
    store.commit(WriteSet(records.collect())).unwrap();
    store
}

fn check(steps: &[Step], cuts: &[usize], restore_at: prop::sample::Index) {
    let ModelRun { model, log, expected } = run_model(steps);
    let before = log.len() - expected.len();
    let restore_at = restore_at.index(log.len());

    let mut single = machine(MemoryStore::default());
    let mut answers = Vec::new();
    let mut late = None;
    for (n, entry) in positioned(&log, 0).into_iter().enumerate() {
        if n == restore_at {
            late = Some(machine(restored(single.store())));
        }
        answers.extend(single.apply([entry]).unwrap());
    }

    for (n, answer) in answers.iter().enumerate() {
        let outcome = answer.outcome.as_ref().map(|_| ()).map_err(Rejection::reason);
        let expected_outcome = n.checked_sub(before).map_or(Ok(()), |n| expected[n]);
        assert_eq!(outcome, expected_outcome, "entry {n}");
    }

    check_invariants(&model);
    check_record(single.store(), &model);
    let meta = single.meta();
    assert_eq!(Digest::recount(single.store().records()), meta.record_totals());
    assert_eq!(
        meta.approvals_kept,
        query::approvals(single.store().as_ref(), None, usize::MAX).unwrap().len() as u64
    );

    let mut batched = machine(MemoryStore::default());
    let mut rest = positioned(&log, 0);
    let mut again = Vec::new();
    for size in cuts.iter().copied().cycle() {
        if rest.is_empty() {
            break;
        }
        let after = rest.split_off(size.min(rest.len()));
        again.extend(batched.apply(std::mem::replace(&mut rest, after)).unwrap());
    }
    assert_eq!(again, answers);

    let mut late = late.unwrap();
    let tail = late.apply(positioned(&log[restore_at..], restore_at)).unwrap();
    assert_eq!(tail, answers[restore_at..]);

    for replica in [&batched, &late] {
        assert_eq!(replica.store().records(), single.store().records());
        assert_eq!(replica.meta().state_digest(), single.meta().state_digest());
    }
}

// The soak repeats this test with more sequences.
proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 20_000, ..property_config(256) })]

    #[test]
    fn disclosures_never_exceed_quotas_approvals_and_mass_recoveries(
        steps in prop::collection::vec(step(), 1..80),
        cuts in prop::collection::vec(1_usize..12, 1..8),
        restore_at: prop::sample::Index,
    ) {
        check(&steps, &cuts, restore_at);
    }
}

/// Checks the generator's coverage. The sequences would test little if nearly all steps were
/// rejected for the same reason.
#[test]
fn random_sequences_cover_every_clearance_and_rejection() {
    use prop::strategy::ValueTree as _;

    const ALL_SEQUENCES: u32 = 300;

    let mut runner = prop::test_runner::TestRunner::deterministic();
    let steps = prop::collection::vec(step(), 60..80);
    let mut seen: BTreeMap<&str, u32> = BTreeMap::new();
    let sequences = cases(ALL_SEQUENCES);

    for _ in 0..sequences {
        let steps = steps.new_tree(&mut runner).unwrap().current();
        let ModelRun { model, expected, .. } = run_model(&steps);

        for disclosure in &model.disclosed {
            let basis = match disclosure.basis {
                DisclosureBasis::Quota => "by quota",
                DisclosureBasis::Approval(_) => "by approval",
                DisclosureBasis::MassRecovery => "by mass recovery",
            };
            *seen.entry(basis).or_default() += 1;
        }
        for reason in expected.into_iter().filter_map(Result::err) {
            *seen.entry(reason).or_default() += 1;
        }
    }

    for (outcome, least) in [
        ("by quota", 500),
        ("by approval", 100),
        ("by mass recovery", 20),
        ("QUOTA_EXCEEDED", 100),
        ("APPROVAL_REQUIRED", 100),
        ("APPROVAL_MISMATCH", 50),
        ("APPROVAL_PENDING", 50),
        ("APPROVAL_USED", 20),
        ("APPROVAL_DENIED", 5),
        ("APPROVAL_DECIDED", 50),
        ("APPROVAL_EXPIRED", 20),
        ("SECOND_PERSON_REQUIRED", 50),
        ("NO_MASS_RECOVERY", 20),
        ("MASS_RECOVERY_ON", 2),
    ] {
        let count = seen.get(outcome).copied().unwrap_or_default();
        let least = least * sequences / ALL_SEQUENCES;
        assert!(count >= least, "{outcome}: {count} of {least} in {seen:?}");
    }
}
