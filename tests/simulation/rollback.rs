//! Servers that start from disk copies; see docs/operate/rollback.md.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt as _;
use holdfast_core::faults::FaultKind;
use holdfast_core::fs::Fs;
use holdfast_core::fs::sim::{SimFs, Survivors};
use holdfast_core::testing::sample;
use holdfast_replication::raft::{Node, RaftError};
use holdfast_replication::storage::wal::{Wal, WalOptions};
use holdfast_state::{Position, StateMeta, query};
use turmoil::Sim;

use super::cluster::{DATA_DIR, wal_dir};
use super::credentials::{agent_host, host};
use super::nemesis::{FaultProfile, Nemesis, start, stop};
use super::operator::init_cluster;
use super::oracle::{AckedEscrow, Oracle};
use super::run::{LATENCY, step, three_nodes};
use super::workload::{self, Caller};
use super::world::World;

/// Time in milliseconds within which each step of a scenario must end.
const STEP_TIMEOUT_MS: u64 = 40_000;

/// A stopped cluster, and one disk of each server.
struct Rollback {
    sim: Sim<'static>,
    world: Arc<World>,
    /// The servers, from the oldest disk to the newest.
    order: [u64; 3],
    /// The escrows that each disk has.
    escrows: BTreeMap<u64, Vec<AckedEscrow>>,
    /// The end of the log from which the cluster must continue. Every later state must be sealed.
    source_end: Option<Position>,
}

impl Rollback {
    /// Copies one server after the other, with escrows in between. The leader's copy is the newest
    /// one if `seed` is a multiple of three. The last `running` servers keep their process and disk.
    fn new(seed: u64, running: usize) -> Self {
        holdfast_core::runtime::simulate(seed);
        let world = World::new(seed, std::env::var_os("HOLDFAST_SIM_ECHO").is_some());
        let mut sim = three_nodes(&world, &mut Nemesis::new(seed, FaultProfile::All), LATENCY);
        sim.client(agent_host(1), workload::agent(Arc::clone(&world), 1));
        let mut ops = Caller::new(&world, "ops", 200);
        sim.client("ops", async move {
            init_cluster(&mut ops).await;
            std::future::pending().await
        });
        let mut this =
            Self { sim, world, order: [0; 3], escrows: BTreeMap::new(), source_end: None };
        this.until("the first escrow", |this| !this.acknowledged().is_empty());
        let leader = this.world.oracle.lock().last_leader().unwrap();
        this.order = [0, 1, 2].map(|place| (leader + seed + place) % 3 + 1);
        let disks = this.order.map(|id| {
            let count = this.acknowledged().len();
            this.until("more escrows", |this| this.acknowledged().len() > count + 3);
            let escrows = this.acknowledged();
            this.until("they are applied", |this| this.has_keys(id, &escrows));
            this.escrows.insert(id, escrows);
            (id, this.disk(id).crash(Survivors::None))
        });
        this.world.stopping.store(true, Ordering::Relaxed);
        this.until("the agent stops", |this| this.world.working.load(Ordering::Relaxed) == 0);
        for (id, disk) in disks.into_iter().take(3 - running) {
            stop(&mut this.sim, &this.world, id, None);
            let mut machines = this.world.machines.lock();
            let machine = machines.get_mut(&id).unwrap();
            (machine.disk, machine.applied, machine.term) = (disk, 0, 0);
        }
        this.forget_history();
        let stopped = this.world.millis();
        this.until("messages have arrived", |this| this.world.millis() > stopped + 100);
        this
    }

    fn forget_history(&self) {
        *self.world.oracle.lock() = Oracle::new(std::env::var_os("HOLDFAST_SIM_ECHO").is_some());
    }

    fn acknowledged(&self) -> Vec<AckedEscrow> {
        self.world.oracle.lock().escrows.clone()
    }

    fn disk(&self, id: u64) -> SimFs {
        self.world.machines.lock()[&id].disk.clone()
    }

    fn node(&self, id: u64) -> Option<Node> {
        self.world.machines.lock()[&id].node.clone()
    }

    fn meta(&self, id: u64) -> StateMeta {
        self.node(id).map(|node| StateMeta::load(node.state_store()).unwrap()).unwrap_or_default()
    }

    fn log_end(&self, id: u64) -> Option<Position> {
        self.log(id).last()
    }

    fn log(&self, id: u64) -> Wal {
        let options =
            WalOptions { inline: true, segment_bytes: 16 * 1024, ..WalOptions::default() };
        Wal::open(self.disk(id).restart(), &wal_dir(), options).unwrap()
    }

    fn has_file(&self, id: u64, name: &str) -> bool {
        Fs::from(self.disk(id)).exists(&Path::new(DATA_DIR).join(name)).unwrap()
    }

    fn has_keys(&self, id: u64, escrows: &[AckedEscrow]) -> bool {
        let Some(node) = self.node(id) else { return false };
        let key = |one: &AckedEscrow| query::key(node.state_store(), one.protector, one.version);
        escrows.iter().all(|one| key(one).unwrap().is_some())
    }

    fn is_waiting(&self, id: u64) -> bool {
        self.node(id).is_some_and(|node| node.faults().is_failing(FaultKind::DiskCopiesWaiting))
    }

    fn set_round_trip(&self, millis: u64) {
        for (a, b) in [(1, 2), (1, 3), (2, 3)] {
            self.sim.set_link_latency(host(a), host(b), Duration::from_millis(millis / 2));
        }
    }

    fn start_copies(&mut self, ids: &[u64]) {
        for &id in ids {
            let marker = Path::new(DATA_DIR).join("FROZEN");
            Fs::from(self.disk(id)).write_atomically(&marker, b"").unwrap();
            start(&mut self.sim, &self.world, id);
        }
    }

    fn until(&mut self, what: &str, mut is_done: impl FnMut(&Self) -> bool) {
        let deadline = self.world.millis() + STEP_TIMEOUT_MS;
        while !is_done(self) {
            let continues = step(&mut self.sim, &self.world) && self.world.millis() < deadline;
            assert!(continues, "{what}:\n{}", self.world.oracle.lock().events.join("\n"));
            for id in (1..=3).filter(|_| self.source_end.is_some()) {
                let meta = self.meta(id);
                assert!(meta.sealed || meta.position <= self.source_end, "n{id} is not sealed");
            }
        }
    }

    /// Runs `holdfast backup resume` on a server, and returns the server with the newest log.
    fn resume(&mut self, id: u64, confirmed: bool) -> Result<u64, RaftError> {
        let node = self.node(id).unwrap();
        let task = node.runtime().clone().spawn(async move { node.resume(confirmed).await });
        self.until("the command ends", |_| task.is_finished());
        task.now_or_never().unwrap().unwrap().map(|response| response.newest)
    }

    /// Asserts that the servers become ordinary members of a restored cluster with `source`'s keys.
    fn assert_restored(&mut self, ids: &[u64], source: u64) {
        for &id in ids {
            self.until("the server has caught up", |this| {
                !this.has_file(id, "FROZEN") && this.meta(id).unconfirmed_restore().is_some()
            });
            assert!(self.has_keys(id, &self.escrows[&source]) && !self.is_waiting(id), "n{id}");
        }
    }

    /// Starts a server, and asserts that it stops with its log unchanged, also at the next start.
    fn assert_stops_ahead(&mut self, id: u64) {
        let before = self.log_end(id);
        self.source_end = None;
        for _ in 0..2 {
            start(&mut self.sim, &self.world, id);
            self.until("the server stops", |this| {
                this.forget_history();
                this.world.machines.lock()[&id].ended.is_some()
            });
            let why = self.world.machines.lock()[&id].ended.clone().unwrap();
            assert!(why.contains("may hold the only copy of newer keys"), "{why}");
            stop(&mut self.sim, &self.world, id, None);
            assert_eq!(self.log_end(id), before);
        }
    }
}

#[test]
fn copies_wait_for_all_voters_and_continue_from_the_newest_log() {
    for (seed, round_trip) in sample([(0, 2), (1, 2), (2, 300)]) {
        let mut cluster = Rollback::new(seed, 0);
        let [oldest, older, newest] = cluster.order;
        cluster.set_round_trip(round_trip);
        cluster.source_end = cluster.log_end(newest);
        cluster.start_copies(&[oldest, older]);
        cluster.until("the fault", |this| this.is_waiting(oldest) && this.is_waiting(older));
        cluster.start_copies(&[newest]);
        cluster.assert_restored(&[1, 2, 3], newest);
        assert_eq!(cluster.meta(1).rollbacks.len(), 1);
        assert!(cluster.resume(oldest, true).is_err(), "a working cluster was rolled back");
    }
}

#[test]
fn two_copies_and_an_intact_leader_or_follower_need_the_command() {
    for (seed, round_trip) in sample([(0, 2), (1, 300)]) {
        let mut cluster = Rollback::new(seed, 1);
        let [oldest, older, intact] = cluster.order;
        cluster.set_round_trip(round_trip);
        cluster.source_end = cluster.log_end(intact);
        cluster.start_copies(&[oldest, older]);
        cluster.until("the fault", |this| this.is_waiting(oldest));
        assert_eq!(cluster.resume(oldest, false), Ok(intact));
        assert_eq!(cluster.log_end(intact), cluster.source_end);
        assert_eq!(cluster.resume(oldest, true), Ok(intact));
        cluster.assert_restored(&[1, 2, 3], intact);
    }
}

#[test]
fn missing_server_rejoins_if_it_is_older_and_keeps_its_log_if_it_is_newer() {
    for (is_newer, is_purged) in sample([(false, false), (true, false), (true, true)]) {
        let mut cluster = Rollback::new(1, 0);
        let [a, b, c] = cluster.order;
        let [other, source, missing] = if is_newer { [a, b, c] } else { [b, c, a] };
        cluster.source_end = cluster.log_end(source);
        cluster.start_copies(&[other]);
        cluster.until("the fault", |this| this.is_waiting(other));
        assert!(cluster.resume(other, true).is_err(), "a minority has continued");
        cluster.start_copies(&[source]);
        assert_eq!(cluster.resume(other, true), Ok(source));
        cluster.assert_restored(&[other, source], source);
        if is_purged {
            // The leader then has only a snapshot for the missing server.
            let end = cluster.log_end(missing).unwrap().index;
            cluster.world.stopping.store(false, Ordering::Relaxed);
            cluster.sim.client(agent_host(2), workload::agent(Arc::clone(&cluster.world), 2));
            cluster.until("the purge", |this| {
                this.world.millis().is_multiple_of(100)
                    && this.log(source).purged().is_some_and(|purged| purged.index > end)
            });
            cluster.world.stopping.store(true, Ordering::Relaxed);
        }
        if is_newer {
            cluster.assert_stops_ahead(missing);
        } else {
            cluster.start_copies(&[missing]);
            cluster.assert_restored(&[missing], source);
        }
    }
}

#[test]
fn newest_server_keeps_its_log_if_copies_without_a_freeze_have_elected_a_leader() {
    let mut cluster = Rollback::new(1, 0);
    let [oldest, older, newest] = cluster.order;
    let end = cluster.log_end(older);
    for id in [oldest, older] {
        start(&mut cluster.sim, &cluster.world, id);
    }
    cluster.until("an election", |this| this.meta(oldest).position > end);
    cluster.assert_stops_ahead(newest);
}

#[test]
fn copy_whose_rollback_has_won_no_election_stops_campaigning() {
    let mut cluster = Rollback::new(1, 0);
    let [missing, intact, copy] = cluster.order;
    let end = cluster.log_end(copy).unwrap();
    start(&mut cluster.sim, &cluster.world, intact);
    cluster.start_copies(&[copy]);
    cluster.until("the fault", |this| this.is_waiting(copy));
    let node = cluster.node(copy).unwrap();
    let task = node.runtime().clone().spawn(async move { node.resume(true).await });
    cluster.until("the entry", |this| this.log_end(copy) > Some(end));
    for other in [missing, intact] {
        cluster.sim.partition(host(copy), host(other));
    }
    cluster.until("the command ends", |_| task.is_finished());
    assert!(task.now_or_never().unwrap().unwrap().is_err());
    cluster.sim.repair(host(copy), host(intact));
    let repaired = cluster.world.millis();
    cluster.until("several election timeouts", |this| {
        assert!(!this.node(copy).unwrap().is_leader());
        this.world.millis() > repaired + 5_000
    });
}

#[test]
fn power_cut_at_any_stage_of_a_rollback_skips_no_safeguard() {
    // The stages: the entry is appended, a leader is elected, and one copy has caught up.
    for (stage, victims) in sample([0, 1, 2].into_iter().flat_map(|stage| [(stage, 1), (stage, 3)]))
    {
        let mut cluster = Rollback::new(stage, 0);
        let [oldest, _, newest] = cluster.order;
        cluster.source_end = cluster.log_end(newest);
        cluster.start_copies(&[1, 2, 3]);
        cluster.until("the stage", |this| match stage {
            0 => this.log_end(newest) > this.source_end,
            1 => this.node(newest).is_some_and(|node| node.is_leader()),
            _ => (1..=3).any(|id| !this.has_file(id, "FROZEN")),
        });
        for id in cluster.order.into_iter().rev().take(victims) {
            stop(&mut cluster.sim, &cluster.world, id, Some(Survivors::None));
            start(&mut cluster.sim, &cluster.world, id);
        }
        let is_done = |this: &Rollback| (1..=3).all(|id| !this.has_file(id, "FROZEN"));
        let cut = cluster.world.millis();
        cluster.until("a leader or the fault", |this| {
            is_done(this)
                || this.world.millis() > cut + 5_000 && (1..=3).any(|id| this.is_waiting(id))
        });
        if !is_done(&cluster) {
            cluster.resume(oldest, true).unwrap();
        }
        cluster.assert_restored(&[1, 2, 3], newest);
    }
}
