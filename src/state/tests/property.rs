//! Property tests with random command sequences. The state machine must agree with a naive model,
//! and replicas must end up byte-identical, however the log is batched and whether or not they
//! started from a snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use holdfast_core::domain::*;
use holdfast_core::testing::{cases, property_config};
use proptest::prelude::*;

use super::access::oidc::person;
use super::model::Model;
use super::steps::{
    ActorChoice, BodyChoice, CertificateChoice, OPERATORS, PEOPLE, Step, body_of, boot_step,
    permitted_actor, step, tick,
};
use crate::testing::*;
use crate::*;

/// The number of remembered requests, low enough that requests are evicted constantly.
const MAX_REMEMBERED_REQUESTS: u64 = 6;

fn set_up() -> Vec<Command> {
    let bodies = [
        bootstrap(),
        grant(HUGO, Role::HelpDesk),
        grant(ADA, Role::AdvancedHelpDesk),
        grant(ODO, Role::Auditor),
        grant(MIA, Role::DataMigration),
        agent_ca(1, 0xca),
        issue_for(5, group("berlin", 4)),
        // Two machines have the id of device 0.
        enrol_of(5, 0, 1, 0x11),
        enrol_of(5, 0, 2, 0x22),
    ];

    let numbered = bodies.into_iter().chain(group_roles().map(grant_to_group)).zip(1_000_000_000..);
    numbered
        .map(|(body, id)| Command {
            salt: Default::default(),
            address: None,
            actor: if let CommandBody::Enrol(_) = body { node(1) } else { operator(ROOT) },
            certificate: None,
            claims: Default::default(),
            request_id: request(id),
            time: at(1_000_000),
            body,
        })
        .collect()
}

/// Returns the certificate that the caller presents. A device's certificate comes from one of three
/// CAs.
fn presented_certificate(
    model: &Model,
    actor: &Actor,
    body: &BodyChoice,
    shown: u8,
) -> Option<PresentedCertificate> {
    let agent_ca = if matches!(body, BodyChoice::Report { .. }) { 1 } else { u32::from(shown) % 3 };

    // The model has no approvals, so no device may become unplaced: see
    // tests/enrolment/placement.
    let had_contact = |id: &holdfast_core::domain::DeviceId| {
        model.devices.get(id).is_some_and(|known| known.last_contact != 0)
    };
    let is_new = matches!(actor, Actor::Agent(id) if !had_contact(id));
    let agent_ca = if is_new && !matches!(body, BodyChoice::Renew { .. }) { 0 } else { agent_ca };
    let agent_ca = matches!(actor, Actor::Agent(_)).then_some(agent_ca);

    let certificate = match body {
        BodyChoice::Renew { device_number, with: CertificateChoice::Newest, .. } => {
            model.newest_certificate(device(*device_number)).map(Into::into)
        }
        BodyChoice::Renew { with: CertificateChoice::Forged, .. } => certificate(9),
        BodyChoice::Report { device_number, .. } => model
            .certificate_of(device(*device_number), shown)
            .map(Into::into)
            .or(certificate(shown)),
        _ => certificate(shown),
    };

    certificate.map(|certificate| PresentedCertificate { agent_ca, ..certificate })
}

/// Returns the chosen actor of a command, and the roles in that actor's access token.
fn actor_with_roles(choice: &ActorChoice, body: &BodyChoice) -> (Actor, BTreeSet<Role>) {
    let actor = match choice {
        ActorChoice::Permitted => permitted_actor(body),
        ActorChoice::Agent(n) => agent(*n),
        ActorChoice::Operator(n) => operator(OPERATORS[usize::from(*n)]),
        ActorChoice::Node(n) => node(*n),
        ActorChoice::Person(n, bits) => {
            let given = Role::ALL.into_iter().enumerate().filter(|(bit, _)| bits & (1 << bit) != 0);
            return (person(PEOPLE[usize::from(*n)]), given.map(|(_, role)| role).collect());
        }
    };

    (actor, BTreeSet::new())
}

/// The result of running steps on the model.
struct ModelRun {
    model: Model,
    log: Vec<(Position, Entry)>,
    /// The expected outcome of each entry of the log.
    outcomes: Vec<Outcome>,
}

/// Runs the steps on the model.
fn run_model(steps: &[(Step, i64)], ready: bool) -> ModelRun {
    let mut model = Model::new(usize::try_from(MAX_REMEMBERED_REQUESTS).unwrap());
    let mut log = Vec::new();
    let mut outcomes = Vec::new();
    let mut sent: Vec<Command> = Vec::new();
    let mut clock = 1_000_000_i64;
    let mut submit = |model: &mut Model, log: &mut Vec<_>, command: &Command| {
        let position = Position { term: 1, index: log.len() as u64 };
        outcomes.push(model.apply(position, command));
        log.push((position, Entry::Command(codec::encode_command(command))));
    };

    if ready {
        for command in set_up() {
            submit(&mut model, &mut log, &command);
            // Retries of these grants would crowd out the retries of the random steps.
            if !matches!(command.body, CommandBody::Grant { grantee: Grantee::Group(_), .. }) {
                sent.push(command);
            }
        }
    }

    let mut others = BTreeMap::new();
    for (step, ticks) in steps {
        clock = (clock + ticks).max(0);
        let now = at(u64::try_from(clock).unwrap());
        let position = Position { term: 1, index: log.len() as u64 };
        let entry = match step {
            Step::Command { actor, certificate: shown, request: id, body } => {
                let (actor, roles) = actor_with_roles(actor, body);
                let choice = body;
                let body = body_of(body, &model);
                let certificate = presented_certificate(&model, &actor, choice, *shown);

                let request_id = request(*id);
                let address = None;
                let time = now;
                let command = Command {
                    salt: Default::default(),
                    actor,
                    certificate,
                    address,
                    claims: in_groups(roles),
                    request_id,
                    time,
                    body,
                };

                submit(&mut model, &mut log, &command);
                sent.push(command);
                continue;
            }
            Step::Retry(index) if !sent.is_empty() => {
                let command = Command { time: now, ..index.get(&sent).clone() };
                submit(&mut model, &mut log, &command);
                continue;
            }
            Step::Retry(_) | Step::Blank => Entry::Blank,
            Step::Membership(n) => {
                let members = (0..8).filter(|bit| n & (1 << bit) != 0).map(NodeId::new);
                let members: std::collections::BTreeSet<_> = members.collect();
                model.members.clone_from(&members);
                Entry::Membership { bytes: Bytes::from(vec![*n; 3]), members }
            }
        };
        others.insert(log.len(), Ok(Accepted::Nothing));
        log.push((position, entry));
    }

    for (at, outcome) in others {
        outcomes.insert(at, outcome);
    }

    ModelRun { model, log, outcomes }
}

fn machine(store: MemoryStore) -> Machine<MemoryStore> {
    let mut machine = Machine::open(Arc::new(store)).unwrap();
    machine.seed_groups(super::steps::GROUPS.map(group_name).into()).unwrap();
    machine.set_max_remembered_requests(MAX_REMEMBERED_REQUESTS);
    machine
}

/// Returns a store with the same records, as if a snapshot had been installed.
fn restored(from: &MemoryStore) -> MemoryStore {
    let store = MemoryStore::default();
    let mut writes = WriteSet::default();
    for (table, (key, value)) in from.records() {
        writes.0.insert((table, key), Some(value));
    }
    store.commit(writes).unwrap();
    store
}

/// Returns the outcome without hashes, which the model cannot compute.
fn without_hashes(outcome: &Outcome) -> Outcome {
    let mut outcome = outcome.clone();
    if let Ok(Accepted::Escrowed(receipt)) = &mut outcome {
        receipt.audit.hash = [0; 32];
    }
    if let Ok(Accepted::Reported { digest, in_use, replaceable, .. }) = &mut outcome {
        *digest = None;
        // These lists change no state, and `tests/escrow/listed_keys.rs` covers them.
        *in_use = Default::default();
        *replaceable = Default::default();
    }
    outcome
}

fn check_chain(store: &MemoryStore, meta: &StateMeta, answers: &[Applied], model: &Model) {
    let records = query::audit_records(store, 0, u64::MAX, usize::MAX).unwrap();
    assert_eq!(verify_chain(AuditPosition::default(), &records), Ok(meta.audit));

    for applied in answers {
        if let Ok(Accepted::Escrowed(receipt)) = &applied.outcome {
            let record = &records[usize::try_from(receipt.audit.sequence).unwrap() - 1];
            assert_eq!(record.head(), receipt.audit);
            assert_eq!(record.protector, Some(receipt.protector));
            assert_eq!(record.log_index, receipt.position.index);
        }
    }

    let actual = records.into_iter().map(|record| model::ModelRecord {
        time: record.time.as_millis(),
        index: record.log_index,
        actor: record.actor.map(|actor| actor.to_string()).unwrap_or_default(),
        action: record.action.as_str(),
        outcome: record.outcome.as_str().to_owned(),
        count: record.count,
        key: record.protector.map(|protector| (protector, record.version.get())),
        user: record.user,
    });
    assert_eq!(actual.collect::<Vec<_>>(), model.audit);
}

use super::model;

fn check_devices(store: &MemoryStore, model: &Model) {
    let devices = query::devices(store, None, 100).unwrap();
    let ids: Vec<_> = devices.iter().map(|device| device.id).collect();
    assert_eq!(ids, model.devices.keys().copied().collect::<Vec<_>>());

    for stored in devices {
        let expected = &model.devices[&stored.id];
        assert_eq!(query::device(store, stored.id).unwrap().as_ref(), Some(&stored));
        assert_eq!(stored.host_name.as_str(), expected.host_name);
        assert_eq!(stored.operating_system.as_str(), expected.operating_system);
        assert_eq!(stored.users, expected.users);
        assert_eq!(stored.first_seen.as_millis(), expected.first_seen);
        assert_eq!(stored.last_contact.as_millis(), expected.last_contact);
        assert_eq!(stored.serial_number.as_str(), expected.serial_number);
        assert!(stored.former_host_names.iter().map(Text::as_str).eq(&expected.former_host_names));
        assert_eq!(stored.id_conflict_at.map(Timestamp::as_millis), expected.id_conflict_at);
        assert_eq!(stored.volumes.len(), expected.volumes.len());

        for volume in &stored.volumes {
            let (kind, compliance) = &expected.volumes[&volume.id];
            assert_eq!(volume.kind, *kind);
            let reported = volume.compliance.clone().map(|(report, at)| (report, at.as_millis()));
            assert_eq!(&reported, compliance);
            assert_eq!(volume.key_version().get(), model.current(stored.id, volume.id));

            let mut chain: Vec<_> = model
                .keys
                .iter()
                .filter(|key| key.escrow.device == stored.id && key.escrow.volume == volume.id)
                .map(|key| model.summary(key))
                .collect();
            chain.reverse();
            assert_eq!(volume.key_status(), chain.first().map(|key| key.status));

            let mut keys = model.keys.iter().rev();
            let newest =
                keys.find(|key| key.escrow.device == stored.id && key.escrow.volume == volume.id);
            assert_eq!(
                volume.rotation_deferrable.then_some(volume.rotation_deferred_at.as_millis()),
                newest.and_then(|key| key.deferred_at)
            );
            assert_eq!(volume.gone, expected.gone.contains(&volume.id));

            let history =
                query::key_history(store, stored.id, Some(volume.id), None, 100, &DeviceScope::ALL)
                    .unwrap();
            assert_eq!(history, chain);
        }
    }
}

fn check_queries(store: &MemoryStore, model: &Model) {
    check_devices(store, model);

    for key in &model.keys {
        let version = KeyVersion::new(key.version);
        let stored = query::key(store, key.escrow.protector, version).unwrap().unwrap();
        assert_eq!(stored.summary, model.summary(key));
        assert_eq!(stored.sealed, key.stored.0);

        let package = query::package(store, key.escrow.protector, version).unwrap();
        assert_eq!(package, key.stored.1);
        let digest = sealed_digest(&key.escrow.key, key.escrow.package.as_ref());
        assert_eq!(
            stored.receipt.sealed_digest, digest,
            "the receipt is of what was first received"
        );
    }

    let grants = query::grants(store, None, usize::MAX).unwrap();
    let pairs =
        grants.into_iter().map(|grant| ((grant.grantee.to_string(), grant.role), grant.reach));
    assert_eq!(pairs.collect::<BTreeMap<_, _>>(), model.grants);

    let denials = query::denials(store, None, usize::MAX).unwrap();
    assert_eq!(StateMeta::load(store).unwrap().denials, denials.len() as u64);
    let denials = denials.into_iter().map(|denial| (denial.subject, denial.reason));
    assert_eq!(denials.collect::<BTreeMap<_, _>>(), model.denied);

    let listed = query::sealed_keys(store, None, usize::MAX).unwrap();
    assert_eq!(listed.len(), model.keys.len());
    if let Some(keyring) = query::keyring(store).unwrap() {
        assert_eq!(keyring.epochs.len(), model.later_epochs.len() + 1);
        assert_eq!(keyring.root_check, [model.root; 32]);
        assert_eq!(keyring.signer.chain, model.signer);
        let by_root = |wrapped: &Wrapped| *wrapped.0 == vec![model.root; wrapped.0.len()];
        // Epochs created since the last rekey were not rewrapped by it.
        assert!(model.rekeyed == 0 || by_root(&keyring.signer.private_key));
        assert!(keyring.epochs.iter().take(model.rekeyed).all(|epoch| by_root(&epoch.private_key)));
    }

    let meta = StateMeta::load(store).unwrap();
    assert_eq!((meta.seals, meta.sealed), (model.seals, model.sealed.is_some()));
    let sealed = query::seal(store).unwrap().map(|seal| (seal.sealed_by, seal.reason));
    assert_eq!(sealed, model.sealed);

    check_enrolment(store, model);
}

fn check_enrolment(store: &MemoryStore, model: &Model) {
    let meta = StateMeta::load(store).unwrap();
    assert_eq!(query::agent_cas(store).unwrap(), model.agent_cas);

    let tokens = query::tokens(store, None, usize::MAX).unwrap();
    assert_eq!(meta.tokens, tokens.len() as u64);
    let mut known = model.tokens.clone();
    known.sort_by_key(|token| token.id);
    let stored = tokens.into_iter().map(|token| model::ModelToken {
        id: token.id,
        digest: token.digest,
        binding: token.binding,
        used: token.used,
        end: token.expires_at.as_millis(),
        revoked: token.revoked,
    });
    assert_eq!(stored.collect::<Vec<_>>(), known);

    assert_eq!(meta.enrolled, model.enrolments.len() as u64);
    for (device, expected) in &model.enrolments {
        let stored = query::enrolment(store, *device).unwrap().unwrap();
        assert_eq!(stored.certificate, expected.certificate);
        assert_eq!(stored.token, expected.token);
    }

    for number in 0..4 {
        assert_eq!(
            query::groups_of(store, device(number)).unwrap(),
            model.groups_of(device(number))
        );
    }
}

fn check(steps: &[(Step, i64)], ready: bool, cuts: &[usize], restore_at: prop::sample::Index) {
    let ModelRun { model, log, outcomes: expected } = run_model(steps, ready);
    let restore_at = restore_at.index(log.len() + 1);

    let mut single = machine(MemoryStore::default());
    let mut late = None;
    let mut answers = Vec::new();
    for (n, entry) in log.iter().enumerate() {
        if n == restore_at {
            late = Some(machine(restored(single.store())));
        }
        answers.extend(single.apply([entry.clone()]).unwrap());
    }

    let outcomes: Vec<_> = answers.iter().map(|applied| without_hashes(&applied.outcome)).collect();
    for (n, (outcome, expected)) in outcomes.iter().zip(&expected).enumerate() {
        assert_eq!(outcome, expected, "entry {n}");
    }
    assert_eq!(outcomes.len(), expected.len());

    check_chain(single.store(), single.meta(), &answers, &model);
    check_queries(single.store(), &model);
    assert_eq!(Digest::recount(single.store().records()), single.meta().record_totals());

    let mut batched = machine(MemoryStore::default());
    let mut follower = machine(MemoryStore::default());
    let mut rest = &log[..];
    let mut batch_answers = Vec::new();
    for size in cuts.iter().copied().cycle() {
        if rest.is_empty() {
            break;
        }
        let (batch, after) = rest.split_at(size.min(rest.len()));
        batch_answers.extend(batched.apply(batch.to_vec()).unwrap());
        follower.apply_without_responses(batch.to_vec()).unwrap();
        rest = after;
    }
    assert_eq!(batch_answers, answers);

    let mut late = late.unwrap_or_else(|| machine(restored(single.store())));
    assert_eq!(late.apply(log[restore_at..].to_vec()).unwrap(), answers[restore_at..]);

    for replica in [&batched, &follower, &late] {
        assert_eq!(replica.store().records(), single.store().records());
        assert_eq!(replica.meta(), single.meta());
        assert_eq!(replica.meta().state_digest(), single.meta().state_digest());
        assert_eq!(&StateMeta::load(replica.store().as_ref()).unwrap(), replica.meta());
    }
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 20_000, ..property_config(256) })]

    #[test]
    fn the_machine_agrees_with_the_model_and_replicas_with_each_other(
        steps in prop::collection::vec((step(), tick()), 1..60),
        ready in prop::bool::weighted(0.9),
        cuts in prop::collection::vec(1_usize..12, 1..8),
        restore_at: prop::sample::Index,
    ) {
        check(&steps, ready, &cuts, restore_at);
    }
}

#[test]
fn the_machine_agrees_with_the_model_on_disclosures_of_several_keys() {
    use prop::strategy::ValueTree as _;
    let mut runner = prop::test_runner::TestRunner::deterministic();
    let steps = (prop::collection::vec((boot_step(), tick()), 40), any::<prop::sample::Index>());
    let mut several = 0;
    let mut incomplete = 0;

    for _ in 0..16 {
        let (steps, restore_at) = steps.new_tree(&mut runner).unwrap().current();
        check(&steps, true, &[3, 1], restore_at);

        for outcome in run_model(&steps, true).outcomes {
            if let Ok(Accepted::Disclosed { keys, omitted, .. }) = outcome {
                several += usize::from(keys.len() > 1);
                incomplete += usize::from(!omitted.is_empty());
            }
        }
    }

    assert!(several > 0 && incomplete > 0, "{several}, {incomplete}");
}

/// Checks the generator's coverage. The sequences would test little if nearly all commands were
/// rejected for the same reason.
#[test]
fn random_sequences_reach_every_answer_and_nearly_every_refusal() {
    use prop::strategy::ValueTree as _;
    const ALL_SEQUENCES: u32 = 700;
    let mut runner = prop::test_runner::TestRunner::deterministic();
    let steps = prop::collection::vec((step(), tick()), 50..60);
    let mut answers: BTreeMap<&str, u32> = BTreeMap::new();
    let sequences = cases(ALL_SEQUENCES);

    for _ in 0..sequences {
        let steps = steps.new_tree(&mut runner).unwrap().current();
        for outcome in run_model(&steps, true).outcomes {
            let name = match &outcome {
                Ok(Accepted::Escrowed(_)) => "escrowed",
                Ok(Accepted::Reported { .. }) => "reported",
                Ok(Accepted::Found { .. }) => "found",
                Ok(Accepted::Disclosed { repeated: true, .. }) => "disclosed again",
                Ok(Accepted::Disclosed { .. }) => "disclosed",
                Ok(Accepted::Done { .. }) => "granted",
                Ok(Accepted::Resealed { count: 0 }) => "resealed none",
                Ok(Accepted::Resealed { .. }) => "resealed",
                Ok(_) => "other",
                Err(rejection) => rejection.reason(),
            };
            *answers.entry(name).or_default() += 1;
        }
    }

    for (name, least) in [
        ("escrowed", 200),
        ("reported", 100),
        ("found", 100),
        ("disclosed", 100),
        ("disclosed again", 5),
        ("granted", 100),
        ("STALE_VERSION", 20),
        ("FOREIGN_VOLUME", 5),
        ("FOREIGN_DEVICE", 5),
        ("NOT_GRANTED", 20),
        ("UNKNOWN_KEY", 20),
        ("UNKNOWN_DEVICE", 5),
        ("UNKNOWN_EPOCH", 5),
        ("REQUEST_ID_REUSED", 1),
        ("REPEAT_TOO_LATE", 1),
        ("LAST_ADMINISTRATOR", 1),
        ("CERTIFICATE_DENIED", 20),
        ("TOO_MANY_NODES_DENIED", 1),
        ("CLUSTER_SEALED", 20),
        ("resealed", 20),
        ("resealed none", 20),
        ("KEYRING_CHANGED", 5),
        ("AGENT_CA_WITHDRAWN", 1),
        ("LAST_AGENT_CA", 1),
        ("UNKNOWN_CERTIFICATE", 5),
        ("SEALED_AGAIN", 5),
        ("OUTSIDE_GROUPS", 20),
        ("ESCROWED_BY_DEVICE", 5),
    ] {
        let count = answers.get(name).copied().unwrap_or_default();
        let least = least * sequences / ALL_SEQUENCES;
        assert!(count >= least, "{name}: {count} of {least} in {answers:?}");
    }
}
