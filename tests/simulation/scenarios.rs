//! Scripted scenarios, each with a single fault.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_core::clock::Clock as _;
use holdfast_core::domain::{Actor, DAY_MS, DeviceId, NodeId, RequestId, Text, Timestamp, User};
use holdfast_core::fs::sim::Survivors;
use holdfast_proto::v1;
use holdfast_proto::v1::cluster_service_client::ClusterServiceClient;
use holdfast_replication::raft::{Member, Node, RaftError, Refusal};
use holdfast_state::{
    Command, CommandBody, DataSubject, EraseUser, ErasureStage, UserChange, query,
};
use tokio::time::sleep;

use super::credentials::{AGENTS, agent_host, host};
use super::nemesis::{FaultProfile, Nemesis, start, stop};
use super::operator::{init_cluster, spec};
use super::oracle::Check;
use super::run::{LATENCY, step, three_nodes};
use super::workload::{self, Caller};
use super::world::World;

/// Time in milliseconds within which stalled replication must be detected and another leader
/// elected.
const REPLACEMENT_TIMEOUT_MS: u64 = 2_500;
const HOUR_MS: i64 = 3_600_000;

/// Runs a cluster with its agents until `scenario` completes or an invariant is violated. Machine 4
/// runs an empty server that is not a member.
fn run_scenario<S>(seed: u64, latency: (u64, u64), scenario: impl Fn(Caller) -> S)
where
    S: Future<Output = ()> + 'static,
{
    run_distant_scenario(seed, latency, None, scenario);
}

/// Like [`run_scenario`], with an optional one-way delay between server 3 and the other two.
fn run_distant_scenario<S>(
    seed: u64,
    latency: (u64, u64),
    delay: Option<Duration>,
    scenario: impl Fn(Caller) -> S,
) where
    S: Future<Output = ()> + 'static,
{
    holdfast_core::runtime::simulate(seed);
    let world = World::new(seed, std::env::var_os("HOLDFAST_SIM_ECHO").is_some());
    world.share_monotonic_clock();
    let mut nemesis = Nemesis::new(seed, FaultProfile::All);
    let mut sim = three_nodes(&world, &mut nemesis, latency);
    nemesis.add_machine(&mut sim, &world);
    if let Some(delay) = delay {
        sim.set_link_latency(host(1), host(3), delay);
        sim.set_link_latency(host(2), host(3), delay);
    }
    for number in 1..=AGENTS {
        sim.client(agent_host(number), workload::agent(Arc::clone(&world), number));
    }
    let scenario = scenario(Caller::new(&world, "ops", 200));
    let finished = Arc::new(AtomicBool::new(false));
    let end = Arc::clone(&finished);
    let shared = Arc::clone(&world);
    sim.client("desk", async move {
        shared.align_monotonic_clock().await;
        scenario.await;
        end.store(true, Ordering::Relaxed);
        Ok(())
    });
    while !finished.load(Ordering::Relaxed) && step(&mut sim, &world) {
        for id in 1..=3 {
            if std::mem::take(&mut world.machines.lock().get_mut(&id).unwrap().loses_power) {
                stop(&mut sim, &world, id, Some(Survivors::None));
                start(&mut sim, &world, id);
            }
        }
    }
    let oracle = world.oracle.lock();
    assert_eq!(oracle.violations, [""; 0], "{}", oracle.events.join("\n"));
}

/// Returns the leader's id according to `node`.
async fn leader(ops: &mut Caller, node: u64) -> u64 {
    let mut client = ClusterServiceClient::new(ops.channel(node));
    let status = client.get_status(v1::GetStatusRequest { all_members: false }).await;
    status.map_or(0, |status| status.into_inner().leader_id)
}

fn written(ops: &Caller) -> usize {
    ops.world.oracle.lock().escrows.len()
}

/// Waits for `more` acknowledged escrows.
async fn wait_for_escrows(ops: &Caller, more: usize, within: u64) {
    let before = written(ops);
    let began = ops.world.millis();
    while written(ops) < before + more {
        if ops.world.millis() > began + within {
            ops.world.violation(Check::Live, format!("no write was acknowledged for {within} ms"));
            return;
        }
        sleep(Duration::from_millis(5)).await;
    }
}

/// A leader that cannot open new connections still sends heartbeats on its existing ones, although
/// no write succeeds.
#[test]
fn leader_that_sends_heartbeats_but_no_entries_is_replaced() {
    run_scenario(1, LATENCY, |mut ops| async move {
        init_cluster(&mut ops).await;
        wait_for_escrows(&ops, 20, 10_000).await;
        let first = leader(&mut ops, 1).await;
        let victim = first % 3 + 1;
        // The victim queries the other nodes' status. It will later use these connections for vote
        // requests and heartbeats.
        assert_eq!(node(&ops, victim).statuses(true).await.leader, Some(NodeId::new(first)));
        ops.world.machines.lock()[&victim].closed.store(true, Ordering::Relaxed);
        ops.world.note(format!("n{victim} can't connect any more"));
        let request =
            v1::TransferLeadershipRequest { request_id: ops.request_id(), node_id: victim };
        let mut client = ClusterServiceClient::new(ops.channel(first));
        client.transfer_leadership(request).await.unwrap();
        let began = ops.world.millis();
        // A new leader names itself only after a majority has acknowledged it.
        while leader(&mut ops, victim).await != victim {
            assert!(ops.world.millis() < began + 200, "not elected over its open connections");
        }
        while [0, victim].contains(&leader(&mut ops, first).await) {
            if ops.world.millis() > began + REPLACEMENT_TIMEOUT_MS {
                ops.world.violation(
                    Check::Live,
                    format!("n{victim} was not replaced within {REPLACEMENT_TIMEOUT_MS} ms"),
                );
                return;
            }
            sleep(Duration::from_millis(5)).await;
        }
        wait_for_escrows(&ops, 1, 1_000).await;
    });
}

#[test]
fn status_forbids_a_stop_only_beyond_the_supported_distance() {
    for (one_way_ms, expected) in [(165, &[][..]), (210, &["too_distant"])] {
        run_distant_scenario(
            1,
            LATENCY,
            Some(Duration::from_millis(one_way_ms)),
            |mut ops| async move {
                init_cluster(&mut ops).await;
                while !node(&ops, 3).report().unsealed {
                    assert!(ops.world.millis() < 30_000, "the distant server stays sealed");
                    sleep(Duration::from_millis(50)).await;
                }
                for id in 1..=3 {
                    let mut client = ClusterServiceClient::new(ops.channel(id));
                    let status =
                        client.get_status(v1::GetStatusRequest { all_members: true }).await;
                    let status = status.unwrap().into_inner();
                    let reasons = status.faults.iter().filter(|fault| fault.forbids_stop);
                    let reasons: Vec<_> = reasons.map(|fault| fault.kind.as_str()).collect();
                    assert_eq!((&*reasons, status.safe_to_stop), (expected, expected.is_empty()));
                }
            },
        );
    }
}

fn node(ops: &Caller, id: u64) -> Node {
    ops.world.machines.lock()[&id].node.clone().unwrap()
}

/// Returns a command of node `id` whose only effect is to advance the replicated time to `time`.
fn empty_command(id: u64, time: Timestamp) -> Command {
    Command {
        salt: Default::default(),
        actor: Actor::Node(NodeId::new(id)),
        certificate: None,
        address: None,
        claims: Default::default(),
        request_id: RequestId::from_bytes([1; 16]),
        time,
        body: CommandBody::Refusals(Vec::new()),
    }
}

/// Returns true if the condition becomes true within `millis` milliseconds.
async fn within(millis: u64, condition: impl Fn() -> bool) -> bool {
    for _ in 0..millis {
        if condition() {
            return true;
        }
        sleep(Duration::from_millis(1)).await;
    }
    false
}

/// Waits until a quorum acknowledges the leader again, and returns the time that this took.
///
/// The hosts' clocks differ by a fraction of a millisecond. A threshold for the age would let that
/// fraction shift the later events, so this function waits for the age to fall.
async fn wait_for_acknowledgement(leader: &Node) -> Duration {
    let started = tokio::time::Instant::now();
    loop {
        let age = leader.freshness().age;
        sleep(Duration::from_millis(1)).await;
        if leader.freshness().age < age {
            return started.elapsed();
        }
        assert!(started.elapsed() < Duration::from_secs(5), "the leader sends no heartbeat");
    }
}

#[test]
fn idle_leader_heartbeats_every_200_ms_and_survives_300_ms_but_not_750() {
    run_scenario(1, (5, 5), |mut ops| async move {
        let id = idle_cluster(&mut ops).await;
        let leader = node(&ops, id);
        let followers = [id % 3 + 1, (id + 1) % 3 + 1];
        let term = leader.metrics().term;

        let mut longest = Duration::ZERO;
        for _ in 0..30 {
            longest = longest.max(wait_for_acknowledgement(&leader).await);
        }
        assert!(longest.as_millis() >= 180, "it leaves out no heartbeat");
        assert!(longest.as_millis() <= 210, "it leaves out more than one");

        // Worst case: just before the next heartbeat.
        sleep(Duration::from_millis(180)).await;
        followers.iter().for_each(|follower| turmoil::hold(host(id), host(*follower)));
        sleep(Duration::from_millis(300)).await;
        followers.iter().for_each(|follower| turmoil::release(host(id), host(*follower)));
        assert!(!within(2_000, || leader.metrics().term != term).await, "there was an election");

        // The followers have renewed the lease, so one of them cannot depose the leader.
        turmoil::hold(host(id), host(followers[0]));
        assert!(!within(1_500, || leader.metrics().term != term).await, "the lease stayed ended");
        turmoil::release(host(id), host(followers[0]));
        assert!(!within(1_000, || leader.metrics().term != term).await, "there was an election");

        // Best case: just after a heartbeat.
        wait_for_acknowledgement(&leader).await;
        followers.iter().for_each(|follower| turmoil::hold(host(id), host(*follower)));
        let is_candidate = |id: &u64| node(&ops, *id).metrics().term != term;
        assert!(within(750, || followers.iter().any(is_candidate)).await, "there is no election");
        followers.iter().for_each(|follower| turmoil::release(host(id), host(*follower)));
    });
}

#[test]
fn leader_without_an_acknowledgement_in_its_term_knows_its_last_contact_with_a_quorum() {
    run_scenario(1, (5, 5), |mut ops| async move {
        let first = idle_cluster(&mut ops).await;
        let second = first % 3 + 1;
        let old_leader = node(&ops, first);
        let new_leader = node(&ops, second);
        let transfer =
            tokio::spawn(async move { old_leader.transfer(Some(NodeId::new(second))).await });
        assert!(within(1_000, || new_leader.freshness().age == Duration::MAX).await);
        let age = new_leader.time_since_quorum_contact();
        assert!(age < Duration::from_secs(1), "{age:?}");
        transfer.await.unwrap().unwrap();
    });
}

/// A leader sends no heartbeats during a transfer, so it hears nothing from a slow target.
#[test]
fn slow_leadership_transfer_is_not_reported_as_refused() {
    run_scenario(1, (5, 5), |mut ops| async move {
        let first = idle_cluster(&mut ops).await;
        let followers = [first % 3 + 1, (first + 1) % 3 + 1];
        let old_leader = node(&ops, first);

        followers.iter().for_each(|follower| turmoil::hold(host(first), host(*follower)));
        let transfer = tokio::spawn(async move { old_leader.transfer(None).await });
        sleep(Duration::from_millis(700)).await;
        followers.iter().for_each(|follower| turmoil::release(host(first), host(*follower)));

        let reported = transfer.await.unwrap().unwrap();
        assert!(within(1_000, || node(&ops, reported.get()).metrics().is_leader).await);
        assert_ne!(reported.get(), first);
    });
}

#[test]
fn leadership_transfer_waits_for_a_target_that_has_paused() {
    run_scenario(1, (5, 5), |mut ops| async move {
        let first = idle_cluster(&mut ops).await;
        let second = first % 3 + 1;
        let target = NodeId::new(second);
        let old_leader = node(&ops, first);

        turmoil::hold(host(first), host(second));
        sleep(Duration::from_secs(1)).await;
        let transfer = tokio::spawn(async move { old_leader.transfer(Some(target)).await });
        sleep(Duration::from_millis(200)).await;
        turmoil::release(host(first), host(second));

        assert_eq!(transfer.await.unwrap().unwrap(), target);
    });
}

/// The followers may have elected another leader while their responses were in flight.
#[test]
fn responses_sent_before_a_read_do_not_confirm_it() {
    run_scenario(1, (5, 5), |mut ops| async move {
        init_cluster(&mut ops).await;
        wait_for_escrows(&ops, 5, 10_000).await;
        ops.world.stopping.store(true, Ordering::Relaxed);
        assert!(within(2_000, || ops.world.working.load(Ordering::Relaxed) == 0).await);
        let id = leader(&mut ops, 1).await;
        let leader = node(&ops, id);
        let followers = [id % 3 + 1, (id + 1) % 3 + 1];
        let entry = leader.read_barrier().await.unwrap() + 1;
        let command = empty_command(id, Timestamp::default());
        let writer = leader.clone();
        let reader = leader.clone();
        let write = tokio::spawn(async move { writer.propose(command).await });
        let has_it = |id: &u64| node(&ops, *id).metrics().last_log_index == entry;
        assert!(within(100, || followers.iter().all(has_it)).await);
        followers.iter().for_each(|follower| turmoil::hold(host(id), host(*follower)));
        let read = tokio::spawn(async move { reader.read_barrier().await });
        // The responses arrive one at a time, and no further message reaches the followers.
        for follower in followers {
            assert!(!within(10, || read.is_finished()).await, "nobody has answered");
            assert_eq!(write.is_finished(), follower == followers[1]);
            turmoil::release(host(id), host(follower));
            turmoil::partition_oneway(host(id), host(follower));
        }
        assert!(!within(200, || read.is_finished()).await, "{:?}", read.await);
    });
}

/// The node must not wait for the periodic comparison of clocks, which is up to 5 s away.
#[test]
fn node_proposes_again_within_a_second_after_its_clock_is_corrected() {
    run_scenario(1, LATENCY, |mut ops| async move {
        init_cluster(&mut ops).await;
        ops.world.stopping.store(true, Ordering::Relaxed);
        let id = leader(&mut ops, 1).await % 3 + 1;
        let clock = Arc::clone(&ops.world.machines.lock()[&id].clock);
        clock.set_wrong_by(3_600_000);
        assert!(within(6_000, || node(&ops, id).metrics().clock_ahead).await);
        clock.set_wrong_by(0);
        assert!(within(1_000, || !node(&ops, id).metrics().clock_ahead).await);
    });
}

/// Makes the clocks of the nodes `jumping` jump by `millis`, and then immediately proposes a command
/// through node `proposer`, with the time of that node's clock.
async fn propose_after_clock_jump(
    ops: &Caller,
    jumping: &[u64],
    millis: i64,
    proposer: u64,
) -> Result<(), RaftError> {
    let clock = |id: u64| Arc::clone(&ops.world.machines.lock()[&id].clock);
    jumping.iter().for_each(|id| clock(*id).set_wrong_by(millis));
    let command = empty_command(proposer, clock(proposer).now());
    node(ops, proposer).propose(command).await.map(drop)
}

/// Initialises the cluster, stops the agents and returns the leader's id.
async fn idle_cluster(ops: &mut Caller) -> u64 {
    init_cluster(ops).await;
    ops.world.stopping.store(true, Ordering::Relaxed);
    assert!(within(2_000, || ops.world.working.load(Ordering::Relaxed) == 0).await);
    leader(ops, 1).await
}

/// The leader must not count as far ahead until its next periodic comparison of clocks.
#[test]
fn leader_whose_clock_jumps_back_accepts_the_next_command() {
    run_scenario(1, LATENCY, |mut ops| async move {
        let id = idle_cluster(&mut ops).await;
        propose_after_clock_jump(&ops, &[id], -HOUR_MS, id % 3 + 1).await.unwrap();
    });
}

/// Such a command would advance the replicated time permanently.
#[test]
fn leader_whose_clock_jumps_ahead_refuses_its_own_next_command() {
    run_scenario(1, LATENCY, |mut ops| async move {
        let id = idle_cluster(&mut ops).await;
        let result = propose_after_clock_jump(&ops, &[id], HOUR_MS, id).await;
        assert!(matches!(result, Err(RaftError::Refused(Refusal::ClockAhead))), "{result:?}");
    });
}

/// All clocks jump together when the host of three virtual machines resumes from suspension.
#[test]
fn leader_accepts_the_next_command_after_all_clocks_jump_together() {
    run_scenario(1, LATENCY, |mut ops| async move {
        let id = idle_cluster(&mut ops).await;
        propose_after_clock_jump(&ops, &[1, 2, 3], HOUR_MS, id).await.unwrap();
    });
}

/// Returns machine 4 as a member, after a handshake from the node `from`.
async fn learner(from: &Node) -> Member {
    let id = NodeId::new(4);
    let v1::NodeSpec { peer_address, client_address, .. } = spec(4);
    let incarnation = from.hello(id, &peer_address).await.unwrap().incarnation;
    Member { id, peer_address, client_address, incarnation }
}

/// A learner must not count towards the majority of clocks.
#[test]
fn clock_skew_is_detected_while_a_learner_does_not_answer() {
    run_scenario(1, LATENCY, |mut ops| async move {
        let id = idle_cluster(&mut ops).await;
        let leader = node(&ops, id);
        leader.add_learner(learner(&leader).await).await.unwrap();
        turmoil::partition(host(id), host(4));
        let result = propose_after_clock_jump(&ops, &[id], HOUR_MS, id).await;
        assert!(matches!(result, Err(RaftError::Refused(Refusal::ClockAhead))), "{result:?}");
    });
}

/// Two voters alone cannot tell whose clock is wrong.
#[test]
fn learner_that_answers_counts_towards_the_majority_of_clocks() {
    run_scenario(1, LATENCY, |mut ops| async move {
        let id = idle_cluster(&mut ops).await;
        let leader = node(&ops, id);
        leader.add_learner(learner(&leader).await).await.unwrap();
        leader.remove(NodeId::new(id % 3 + 1)).await.unwrap();
        let has_caught_up = || node(&ops, 4).metrics().last_log_index;
        assert!(within(2_000, || has_caught_up() == leader.metrics().last_log_index).await);
        let result = propose_after_clock_jump(&ops, &[id], HOUR_MS, id).await;
        assert!(matches!(result, Err(RaftError::Refused(Refusal::ClockAhead))), "{result:?}");
    });
}

/// The remaining peer considers its own clock behind, so neither node could lead otherwise.
#[test]
fn correct_clock_stops_being_ahead_when_one_of_two_wrong_peers_is_gone() {
    run_scenario(1, LATENCY, |mut ops| async move {
        let id = idle_cluster(&mut ops).await;
        let peers = [id % 3 + 1, (id + 1) % 3 + 1];
        for peer in peers {
            ops.world.machines.lock()[&peer].clock.set_wrong_by(-HOUR_MS);
        }
        let is_ahead = || node(&ops, id).metrics().clock_ahead;
        assert!(within(6_000, is_ahead).await);
        turmoil::partition(host(id), host(peers[0]));
        assert!(within(3_000, || !is_ahead()).await, "the alarm continues");
    });
}

#[test]
fn clock_is_reported_as_ahead_until_another_clock_agrees_with_it() {
    run_scenario(1, LATENCY, |mut ops| async move {
        let leader = idle_cluster(&mut ops).await;
        let id = leader % 3 + 1;
        let other = (leader + 1) % 3 + 1;
        let clock = Arc::clone(&ops.world.machines.lock()[&id].clock);
        let is_ahead = || node(&ops, id).metrics().clock_ahead;
        clock.set_wrong_by(HOUR_MS);
        assert!(within(6_000, is_ahead).await);
        turmoil::partition(host(id), host(other));
        assert!(!within(4_000, || !is_ahead()).await, "a missing answer ended the alarm");
        clock.set_wrong_by(0);
        assert!(within(3_000, || !is_ahead()).await);
    });
}

/// The new server must receive no data before its membership entry is committed, because only an
/// empty server can be added.
#[test]
fn adding_a_learner_can_be_retried_after_its_entry_is_discarded() {
    run_scenario(1, (5, 5), |mut ops| async move {
        let id = idle_cluster(&mut ops).await;
        let old_leader = node(&ops, id);
        let followers = [id % 3 + 1, (id + 1) % 3 + 1];
        let member = learner(&old_leader).await;

        // The leader confirms its majority, then contacts the new server, then appends the entry.
        // It loses the majority during the second step.
        let before = old_leader.metrics();
        turmoil::hold(host(id), host(4));
        let adding = old_leader.clone();
        let first_attempt = tokio::spawn(async move { adding.add_learner(member).await });
        assert!(!within(100, || old_leader.metrics().last_log_index > before.last_log_index).await);
        followers.iter().for_each(|follower| turmoil::partition(host(id), host(*follower)));
        turmoil::release(host(id), host(4));
        assert!(within(100, || old_leader.metrics().last_log_index > before.last_log_index).await);
        let leads = |id: &u64| node(&ops, *id).metrics().is_leader;
        assert!(within(5_000, || followers.iter().any(leads)).await, "no other leader was elected");
        followers.iter().for_each(|follower| turmoil::repair(host(id), host(*follower)));
        let first_attempt = first_attempt.await.unwrap();

        let retry = v1::AddLearnerRequest { request_id: ops.request_id(), node: Some(spec(4)) };
        ClusterServiceClient::new(ops.channel(followers[0])).add_learner(retry).await.unwrap();
        assert!(within(200, || node(&ops, 4).metrics().last_log_index > 0).await);
        assert!(matches!(first_attempt, Err(RaftError::OutcomeUnknown)), "{first_attempt:?}");
    });
}

/// A server that counted as up to date would deny calls because of grants that are minutes old.
#[test]
fn heartbeats_without_entries_do_not_make_the_state_recent() {
    run_scenario(1, (5, 5), |mut ops| async move {
        init_cluster(&mut ops).await;
        let first = leader(&mut ops, 1).await;
        let second = first % 3 + 1;
        let first_node = node(&ops, first);
        let second_node = node(&ops, second);
        let lag = |id: u64| node(&ops, id).apply_lag().as_millis();

        // Another leader adds the learner, so the first has no connection for entries to it.
        first_node.transfer(Some(NodeId::new(second))).await.unwrap();
        assert!(within(1_000, || second_node.metrics().is_leader).await);
        // The handshake opens the connection for heartbeats.
        let member = learner(&first_node).await;
        second_node.add_learner(member).await.unwrap();
        assert!(within(5_000, || node(&ops, 4).knows_leader() && lag(4) < 100).await);
        let closed = Arc::clone(&ops.world.machines.lock()[&first].closed);
        closed.store(true, Ordering::Relaxed);
        second_node.transfer(Some(NodeId::new(first))).await.unwrap();

        assert!(within(5_000, || lag(4) > 2_000).await, "the learner's lag is {} ms", lag(4));
        assert!(node(&ops, 4).knows_leader());
        assert!((1..=3).all(|voter| lag(voter) < 500));
        closed.store(false, Ordering::Relaxed);
        assert!(within(5_000, || lag(4) < 100).await);
    });
}

/// The chaos tests cannot run this, because a shipped server cannot skip the waiting time.
#[test]
fn erasure_finishes_on_every_node_although_all_lose_power_at_each_step() {
    run_scenario(1, (2, 2), |mut ops| async move {
        idle_cluster(&mut ops).await;
        let command =
            |body| Command { body, ..empty_command(1, ops.world.machines.lock()[&1].clock.now()) };
        let user = User::new("CORP", "leaver").unwrap();
        let device = DeviceId::from_bytes([9; 16]);
        let person = DataSubject::new(user.clone(), [].into());
        let erase = EraseUser { person, reason: Text::free("reason", "left").unwrap() };
        // The refusal of the assignment names the user in the audit log.
        for body in [
            CommandBody::AssignUser(UserChange {
                device,
                user,
                key: None,
                sid: Default::default(),
            }),
            CommandBody::EraseUser(erase),
        ] {
            let sent = Command { actor: "operator/desk".parse().unwrap(), ..command(body) };
            node(&ops, 1).propose(sent).await.unwrap();
        }
        ops.world.machines.lock().values().for_each(|machine| machine.clock.skip(8 * DAY_MS));
        node(&ops, 1).propose(command(CommandBody::ApplyDueChanges)).await.unwrap();
        let names_user = |id| {
            let log = query::audit_records(node(&ops, id).state_store(), 1, u64::MAX, 999).unwrap();
            log.iter().any(|record| record.user.is_some())
        };
        let is_finished = |id| {
            let erasures = query::erasures(node(&ops, id).state_store()).unwrap();
            erasures.first().is_some_and(|one| one.stage == ErasureStage::Finished)
        };
        assert!(names_user(1));
        for delay in (0..60).step_by(2).take_while(|_| !is_finished(1)) {
            let next = command(CommandBody::ContinueErasure { feeds: [].into() });
            drop(
                tokio::time::timeout(Duration::from_millis(delay), node(&ops, 1).propose(next))
                    .await,
            );
            ops.world.machines.lock().values_mut().for_each(|one| one.loses_power = true);
            let is_back = |id: u64| {
                let machines = ops.world.machines.lock();
                let one = &machines[&id];
                !one.loses_power && one.seen.is_some_and(|(last, applied)| last == applied)
            };
            assert!(within(10_000, || (1..=3).all(is_back)).await);
        }
        assert!(within(2_000, || (1..=3).all(|id| is_finished(id) && !names_user(id))).await);
    });
}
