//! Guards replicated time against the wrong clock of one node, and measures the elapsed time
//! against which the state machine checks the clocks of all nodes (`holdfast_state::ClusterClock`).
//!
//! The state machine stays pure: the leader refuses a command whose timestamp is far ahead of its
//! own clock, and adds its clocks to every other command. A node whose clock is far ahead of a
//! majority's proposes nothing at all, so it does no harm as the leader either.
//!
//! Clocks are compared only every few seconds (`guard/compare.rs`). A leader whose clock has jumped
//! since the last comparison therefore waits for a new comparison before it checks a command.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use holdfast_core::clock::SharedClock;
use holdfast_core::domain::Timestamp;
use holdfast_state::{MAX_CLOCK_SKEW_MS, codec};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::api::Refusal;

/// Largest difference between the progress of the wall clock and that of the monotonic clock that
/// does not count as a jump. Gradual corrections by NTP stay far below it.
const MAX_CLOCK_STEP: Duration = Duration::from_secs(10);

/// Simultaneous readings of the wall clock and the monotonic clock.
#[derive(Clone, Copy)]
struct ClockReading {
    wall: Timestamp,
    monotonic: Instant,
}

impl ClockReading {
    fn take(clock: &SharedClock) -> Self {
        Self { wall: clock.now(), monotonic: Instant::now() }
    }

    /// Returns true if the wall clock jumped, in either direction, between `earlier` and this
    /// reading.
    fn has_jumped_since(self, earlier: Self) -> bool {
        let elapsed = self.monotonic.saturating_duration_since(earlier.monotonic);
        let expected = Duration::from_millis(earlier.wall.as_millis()).saturating_add(elapsed);
        Duration::from_millis(self.wall.as_millis()).abs_diff(expected) > MAX_CLOCK_STEP
    }
}

/// Validates the timestamps of commands, and tracks this node's clock skew.
pub(crate) struct TimeGuard {
    clock: SharedClock,
    /// Whether this node's clock was found to be far ahead of a majority's.
    clock_is_ahead: AtomicBool,
    /// How far this node's clock was found to be behind, in milliseconds. 0 if it is within the
    /// tolerance.
    behind_ms: AtomicU64,
    /// The part of `behind_ms` that a majority of the clocks confirms.
    correction_ms: AtomicU64,
    /// The origin of this node's monotonic clock.
    started: Instant,
    /// The cluster's elapsed time minus this node's monotonic clock, in milliseconds; `None` before
    /// the first reading.
    elapsed_offset_ms: Mutex<Option<i128>>,
    /// This node's clocks at the last comparison, or at startup.
    last_compared: watch::Sender<ClockReading>,
    /// Wakes the task that compares clocks.
    comparison_requested: Notify,
}

impl TimeGuard {
    pub(crate) fn new(clock: SharedClock) -> Self {
        Self {
            last_compared: watch::Sender::new(ClockReading::take(&clock)),
            clock,
            clock_is_ahead: AtomicBool::new(false),
            behind_ms: AtomicU64::new(0),
            correction_ms: AtomicU64::new(0),
            started: Instant::now(),
            elapsed_offset_ms: Mutex::default(),
            comparison_requested: Notify::new(),
        }
    }

    pub(crate) fn now(&self) -> Timestamp {
        self.clock.now()
    }

    /// Returns the wall-clock time and the cluster's elapsed time. If this node's clock is far
    /// behind a majority's, the wall-clock time is corrected to the majority's. `applied_ms` is the
    /// elapsed time in the applied state.
    ///
    /// The elapsed time continues from the highest value that this node has seen. It therefore
    /// survives a change of leader, and is never more than the time that has really passed.
    pub(crate) fn reading(&self, applied_ms: u64) -> holdfast_state::ClockReading {
        let monotonic = self.started.elapsed().saturating_add(self.clock.skipped());
        let monotonic_ms = monotonic.as_millis().cast_signed();
        let seen_ms = i128::from(applied_ms) - monotonic_ms;

        // The offset converts this node's monotonic clock to the cluster's elapsed time. Keeping
        // the largest offset seen so far ensures that the elapsed time never goes backwards.
        let mut known_ms = self.elapsed_offset_ms.lock();
        let offset_ms = known_ms.map_or(seen_ms, |known| known.max(seen_ms));
        *known_ms = Some(offset_ms);

        let wall =
            self.now().as_millis().saturating_add(self.correction_ms.load(Ordering::Relaxed));

        // The elapsed time is never negative, because `offset_ms` is at least `seen_ms`.
        holdfast_state::ClockReading {
            wall: Timestamp::from_millis(wall),
            elapsed_ms: u64::try_from(offset_ms + monotonic_ms).unwrap_or(applied_ms),
        }
    }

    /// Returns true if this node's clock was found to be far ahead.
    pub(crate) fn clock_is_ahead(&self) -> bool {
        self.clock_is_ahead.load(Ordering::Relaxed)
    }

    /// Returns true if this node's clock was found to be far behind.
    pub(crate) fn clock_is_behind(&self) -> bool {
        self.behind_ms.load(Ordering::Relaxed) > 0
    }

    /// If the clock has jumped since the last comparison, requests a comparison and waits for it.
    /// Otherwise returns immediately. A node that is stopping compares no more clocks, so the
    /// wait then lasts until the caller's timeout or the end of the process.
    ///
    /// Without this wait, a leader whose clock jumped ahead would end tokens and sessions
    /// early, and one whose clock jumped back would refuse the commands of all other nodes.
    pub(crate) async fn wait_for_comparison_after_jump(&self) {
        while ClockReading::take(&self.clock).has_jumped_since(*self.last_compared.borrow()) {
            let mut compared = self.last_compared.subscribe();
            self.comparison_requested.notify_one();
            // The channel cannot close, because `self` owns the sender.
            drop(compared.changed().await);
        }
    }

    /// Waits until [`Self::wait_for_comparison_after_jump`] requests a comparison.
    pub(crate) async fn comparison_requested(&self) {
        self.comparison_requested.notified().await;
    }

    /// Refuses a command whose timestamp is far ahead. Called on the leader. A command without a
    /// timestamp passes, because it cannot be applied and does not advance time.
    pub(crate) fn check(&self, command: &Bytes) -> Result<(), Refusal> {
        if self.clock_is_ahead() {
            return Err(Refusal::ClockAhead);
        }

        // If this node's clock is far behind, every correct timestamp appears to be far ahead. Add
        // the known lag first, so that correct timestamps are not refused.
        let behind_ms = self.behind_ms.load(Ordering::Relaxed);
        let now = Timestamp::from_millis(self.now().as_millis().saturating_add(behind_ms));
        match codec::command_time(command) {
            Some(time) if is_far_ahead(time, now) => Err(Refusal::ClockAhead),
            _ => Ok(()),
        }
    }

    /// Compares this node's clock with `others`, the clocks of the members that answered, and
    /// records whether it is far ahead or behind. A majority is more than half of `members`, which
    /// includes this node.
    ///
    /// `recorded` is the time that the replicated state has accepted. A node whose clock is years
    /// behind considers every certificate not yet valid, so it cannot reach any peer. Comparing its
    /// clock with `recorded` still reveals the skew. `recorded` is ignored if another member's
    /// clock agrees with this node's, because no other leader would be better then.
    pub(crate) fn compare(&self, others: &[Timestamp], members: usize, recorded: Timestamp) {
        let reading = ClockReading::take(&self.clock);
        let now = reading.wall;

        let later: Vec<_> =
            others.iter().copied().filter(|other| is_far_ahead(*other, now)).collect();
        // The replicated time may itself be ahead by up to the tolerated skew.
        let lower_bound =
            Timestamp::from_millis(recorded.as_millis().saturating_sub(MAX_CLOCK_SKEW_MS));
        let another_agrees =
            others.iter().any(|other| !is_far_ahead(*other, now) && !is_far_ahead(now, *other));
        let is_outvoted = later.len() > members / 2;
        let correct_time = if is_outvoted {
            later.into_iter().min()
        } else if !another_agrees && is_far_ahead(lower_bound, now) {
            Some(lower_bound)
        } else {
            None
        };

        let behind_ms = correct_time
            .map_or(0, |correct_time| correct_time.as_millis().saturating_sub(now.as_millis()));
        self.behind_ms.store(behind_ms, Ordering::Relaxed);
        self.correction_ms.store(if is_outvoted { behind_ms } else { 0 }, Ordering::Relaxed);

        let clocks_behind = others.iter().filter(|other| is_far_ahead(now, **other)).count();
        // A missing answer does not show that this node's clock was corrected. A clock that was
        // found to be ahead therefore keeps that status while it is far ahead of every clock that
        // answered. The exception is an answer that is itself far behind the replicated time: the
        // node that gave it will not lead, so this node must remain able to.
        let all_disagree = others
            .iter()
            .all(|other| is_far_ahead(now, *other) && !is_far_ahead(lower_bound, *other));
        let is_still_ahead = self.clock_is_ahead() && members > 1 && all_disagree;
        let is_ahead = clocks_behind > members / 2 || is_still_ahead;
        self.clock_is_ahead.store(is_ahead, Ordering::Relaxed);

        // This wakes the waiting proposals, so it must follow the updates above.
        self.last_compared.send_replace(reading);
    }
}

/// Returns true if `time` is ahead of `now` by more than the tolerated skew.
fn is_far_ahead(time: Timestamp, now: Timestamp) -> bool {
    time.as_millis() > now.as_millis().saturating_add(MAX_CLOCK_SKEW_MS)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use holdfast_core::clock::Clock;
    use holdfast_core::domain::{
        Actor, CipherSuite, ClusterId, DeviceId, DeviceScope, DisclosurePolicy, Epoch,
        KemPublicKey, KeyVersion, NodeId, ProtectorId, ProtectorKind, Reason, RequestId, Role,
        Sealed, Text, User, VolumeId, VolumeKind,
    };
    use holdfast_state::{
        Bootstrap, Command, CommandBody, Disclose, Entry, EpochRecord, Escrow, Machine,
        MemoryStore, Outcome, Position, Rejection, Signer, Wrapped,
    };

    use super::*;

    const NOW: u64 = 1_700_000_000_000;
    const MINUTE: u64 = 60_000;

    struct Fixed;

    impl Clock for Fixed {
        fn now(&self) -> Timestamp {
            Timestamp::from_millis(NOW)
        }
    }

    fn guard() -> TimeGuard {
        TimeGuard::new(Arc::new(Fixed))
    }

    fn command(time: u64) -> Bytes {
        codec::encode_command(&Command {
            salt: Default::default(),
            address: None,
            actor: Actor::Node(NodeId::new(2)),
            certificate: None,
            claims: Default::default(),
            request_id: RequestId::from_bytes([1; 16]),
            time: Timestamp::from_millis(time),
            body: CommandBody::Refusals(Vec::new()),
        })
    }

    #[test]
    fn a_command_from_a_clock_far_ahead_of_the_leaders_is_refused() {
        assert_eq!(guard().check(&command(NOW + 10 * MINUTE)), Ok(()));
        assert_eq!(guard().check(&command(NOW + 10 * MINUTE + 1)), Err(Refusal::ClockAhead));
        assert_eq!(guard().check(&command(u64::MAX)), Err(Refusal::ClockAhead));
        // A clock that is behind has no effect, because apply uses the later of the two times.
        assert_eq!(guard().check(&command(0)), Ok(()));
        assert_eq!(guard().check(&Bytes::from_static(b"garbage")), Ok(()));
    }

    #[test]
    fn a_step_of_more_than_ten_seconds_in_either_direction_is_a_jump() {
        let earlier = ClockReading { wall: Timestamp::from_millis(NOW), monotonic: Instant::now() };
        let a_minute_later = |wall: u64| {
            let monotonic = earlier.monotonic + Duration::from_millis(MINUTE);
            ClockReading { wall: Timestamp::from_millis(wall), monotonic }.has_jumped_since(earlier)
        };

        let expected = NOW + MINUTE;
        assert!(!a_minute_later(expected + 10_000) && !a_minute_later(expected - 10_000));
        assert!(a_minute_later(expected + 10_001) && a_minute_later(expected - 10_001));
    }

    #[tokio::test(start_paused = true)]
    async fn elapsed_time_continues_from_the_highest_applied_value() {
        let guard = guard();
        assert_eq!(guard.reading(5 * MINUTE).elapsed_ms, 5 * MINUTE);

        tokio::time::advance(Duration::from_millis(MINUTE)).await;
        assert_eq!(guard.reading(5 * MINUTE).elapsed_ms, 6 * MINUTE);
        assert_eq!(guard.reading(9 * MINUTE).elapsed_ms, 9 * MINUTE);

        tokio::time::advance(Duration::from_millis(MINUTE)).await;
        assert_eq!(guard.reading(0).elapsed_ms, 10 * MINUTE);
    }

    #[test]
    fn only_a_majority_corrects_the_reading_of_a_clock_that_is_behind() {
        let guard = guard();
        let right = Timestamp::from_millis(NOW + 60 * MINUTE);

        guard.compare(&[], 1, right);
        assert_eq!(guard.reading(0).wall.as_millis(), NOW);

        guard.compare(&[right, right], 3, right);
        assert_eq!(guard.reading(0).wall, right);
    }

    const HUGO: &str = "hugo";

    fn operator(name: &str) -> Actor {
        Actor::Operator(name.parse().unwrap())
    }

    fn disclose() -> CommandBody {
        CommandBody::Disclose(Disclose {
            protector: ProtectorId::from_bytes([3; 16]),
            version: KeyVersion::NONE,
            reason: Reason::new("LOST_PIN", "").unwrap(),
            user: Some(User::new("CORP", "eve").unwrap()),
            ticket: Text::default(),
            approval: None,
            with_package: false,
        })
    }

    /// Returns the commands that set up a cluster with one escrowed key and a quota of one
    /// disclosure per hour.
    fn set_up() -> Vec<(Actor, CommandBody)> {
        let mut parts = DisclosurePolicy::default().parts();
        parts.requester_hour = 1;
        let wrapped = || Wrapped(Bytes::from_static(b"wrapped"));
        let device = DeviceId::from_bytes([1; 16]);

        let bootstrap = Bootstrap {
            cluster: ClusterId::from_bytes([9; 16]),
            administrator: "root".parse().unwrap(),
            root_check: [1; 32],
            signer: Signer { chain: Vec::new(), private_key: wrapped() },
            epoch: EpochRecord {
                epoch: Epoch::new(1),
                public_key: KemPublicKey::filled(CipherSuite::X25519, 2),
                private_key: wrapped(),
                signature: Bytes::new(),
            },
            shares: None,
            disclosure_policy: DisclosurePolicy::new(parts).unwrap(),
            version: holdfast_state::StateVersion::NEWEST,
        };

        let key = Sealed {
            epoch: Epoch::new(1),
            encapsulated_key: vec![4; 32].into(),
            ciphertext: Bytes::from_static(&[5; 64]),
        };
        let escrow = Escrow {
            device,
            volume: VolumeId::from_bytes([2; 16]),
            protector: ProtectorId::from_bytes([3; 16]),
            protector_kind: ProtectorKind::BitLockerRecoveryPassword,
            volume_kind: VolumeKind::OperatingSystem,
            expected_version: KeyVersion::NONE,
            key,
            package: None,
            host_name: Text::default(),
            users: Vec::new(),
        };

        let grant = CommandBody::Grant {
            grantee: HUGO.parse().unwrap(),
            role: Role::HelpDesk,
            reach: DeviceScope::ALL,
            name: Default::default(),
        };
        vec![
            (operator("root"), CommandBody::Bootstrap(bootstrap)),
            (operator("root"), grant),
            (Actor::Agent(device), CommandBody::Escrow(escrow)),
        ]
    }

    /// A leader with a correct clock, and its state.
    struct Leader {
        guard: TimeGuard,
        machine: Machine<MemoryStore>,
        entries: u8,
    }

    impl Leader {
        fn propose(
            &mut self,
            actor: Actor,
            body: CommandBody,
            time: u64,
        ) -> Result<Outcome, Refusal> {
            self.entries += 1;
            let time = Timestamp::from_millis(time);
            let request_id = RequestId::from_bytes([self.entries; 16]);
            let command = Command {
                salt: Default::default(),
                address: None,
                actor,
                certificate: None,
                claims: Default::default(),
                request_id,
                time,
                body,
            };

            let bytes = codec::encode_command(&command);
            self.guard.check(&bytes)?;

            let index = self.machine.meta().position.map_or(1, |last| last.index + 1);
            let applied =
                self.machine.apply([(Position { term: 1, index }, Entry::Command(bytes))]);
            Ok(applied.unwrap().pop().unwrap().outcome)
        }
    }

    #[test]
    fn clock_skew_of_an_hour_in_either_direction_does_not_reset_a_quota() {
        let machine = Machine::open(Arc::<MemoryStore>::default()).unwrap();
        let mut leader = Leader { guard: guard(), machine, entries: 0 };
        for (actor, body) in set_up() {
            leader.propose(actor, body, NOW).unwrap().unwrap();
        }

        leader.propose(operator(HUGO), disclose(), NOW).unwrap().unwrap();
        let result = leader.propose(operator(HUGO), disclose(), NOW + 60 * MINUTE);
        assert_eq!(result, Err(Refusal::ClockAhead));

        for time in [NOW - 60 * MINUTE, NOW, NOW + 10 * MINUTE, NOW - 60 * MINUTE, NOW] {
            let refused = leader.propose(operator(HUGO), disclose(), time).unwrap();
            assert!(matches!(refused, Err(Rejection::QuotaExceeded { .. })), "{refused:?}");
        }

        let time = leader.machine.meta().time.as_millis();
        assert_eq!(time, NOW + 10 * MINUTE, "one clock moves it this far at most");
    }

    #[test]
    fn a_node_far_ahead_of_a_majority_proposes_nothing_until_its_clock_is_set() {
        let guard = guard();
        let now = Timestamp::from_millis(NOW);
        let past = Timestamp::from_millis(NOW - 11 * MINUTE);

        guard.compare(&[past, now], 3, now);
        assert_eq!(guard.check(&command(NOW)), Ok(()), "two of three agree with this node");

        guard.compare(&[past], 3, now);
        assert_eq!(guard.check(&command(NOW)), Ok(()), "one against one says nothing");

        guard.compare(&[past, past], 3, now);
        assert_eq!(guard.check(&command(NOW)), Err(Refusal::ClockAhead));

        guard.compare(&[now, now], 3, now);
        assert_eq!(guard.check(&command(NOW)), Ok(()));

        guard.compare(&[past, past], 3, now);
        guard.compare(&[], 1, now);
        assert_eq!(guard.check(&command(NOW)), Ok(()), "the only voter's clock is the majority's");
    }

    #[test]
    fn node_far_behind_detects_it_and_checks_commands_against_majority_time() {
        let guard = guard();
        let now = Timestamp::from_millis(NOW);
        let right = Timestamp::from_millis(NOW + 11 * MINUTE);

        guard.compare(&[right], 3, now);
        assert!(!guard.clock_is_behind(), "one against one says nothing");
        assert_eq!(guard.check(&command(right.as_millis())), Err(Refusal::ClockAhead));

        guard.compare(&[right, right], 3, now);
        assert!(guard.clock_is_behind() && !guard.clock_is_ahead());
        assert_eq!(guard.check(&command(right.as_millis())), Ok(()));
        let wrong = command(right.as_millis() + 10 * MINUTE + 1);
        assert_eq!(guard.check(&wrong), Err(Refusal::ClockAhead), "the others' clocks count then");

        // Without peers, the node knows only the recorded time, which may come from clocks that
        // were ahead.
        guard.compare(&[], 3, Timestamp::from_millis(NOW + 20 * MINUTE));
        assert!(!guard.clock_is_behind());

        let recorded = Timestamp::from_millis(NOW + 20 * MINUTE + 1);
        guard.compare(&[], 3, recorded);
        assert!(guard.clock_is_behind());

        guard.compare(&[now], 3, recorded);
        assert!(
            !guard.clock_is_behind(),
            "clocks that agree are right, whatever one of them once said"
        );
    }
}
