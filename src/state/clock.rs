//! The cluster's clock: the servers' wall clock, checked against the elapsed time.
//!
//! The leader adds both values to every command. The *counted time* is the last accepted wall-clock
//! time plus the time that has elapsed since, so no time source can move it. There are three rules:
//!
//! - Expiries are checked against [`StateMeta::time`]. That is the wall clock, or the counted time
//!   if the wall clock is far behind. Setting a clock back therefore extends no lifetime.
//! - Waiting periods are checked against [`StateMeta::verified`], which advances only with the
//!   elapsed time. A wrong clock therefore shortens no waiting period.
//! - A wall clock that is ahead is accepted only after it has been steady for a while. If it is
//!   corrected before then, the state's time goes back with it (`apply/cluster/clock.rs`).

use std::time::Duration;

use holdfast_core::domain::{DAY_MS, Timestamp};

use crate::StateMeta;
use crate::bounds::{ACCEPTANCE_DELAY_MS, MAX_CLOCK_STEPS};

/// Maximum tolerated difference between two clocks, in milliseconds.
pub const MAX_CLOCK_SKEW_MS: u64 = 600_000;

/// Simultaneous readings of a server's wall clock and of the cluster's elapsed time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockReading {
    pub wall: Timestamp,
    /// The time for which the cluster has run, by the servers' monotonic clocks. It omits the time
    /// in which all servers were stopped or suspended.
    pub elapsed_ms: u64,
}

/// The result of comparing the servers' wall clock with the counted time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClockStatus {
    /// The two agree to within ten minutes.
    Trusted,
    /// The wall clock is ahead by this much: it is wrong, or all servers were stopped.
    Ahead(Duration),
    /// The wall clock is behind by this much: it is wrong, or it was wrong when it was accepted.
    Behind(Duration),
}

impl ClockStatus {
    /// Returns true if both values are the same variant, whatever their amounts.
    pub fn is_same_kind(self, other: Self) -> bool {
        std::mem::discriminant(&self) == std::mem::discriminant(&other)
    }
}

/// A forward step of the wall clock that was accepted, but not measured as elapsed time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ClockStep {
    /// The elapsed time at the acceptance.
    pub(crate) elapsed_ms: u64,
    pub(crate) size_ms: u64,
}

/// The servers' wall clock, and the evidence against which it is checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterClock {
    /// The leader's wall clock at the last command.
    pub(crate) wall: Timestamp,
    pub(crate) elapsed_ms: u64,
    /// The last accepted wall-clock time, plus the elapsed time since then.
    pub(crate) counted: Timestamp,
    /// The clocks at the last step, change of status or acceptance.
    pub(crate) steady_since: ClockReading,
    /// The largest amount by which the state's time has trailed `counted`, within the tolerance.
    /// The start of a delay may have been recorded that much too early.
    pub(crate) max_lag_ms: u64,
    /// The accepted forward steps, oldest first.
    pub(crate) steps: Vec<ClockStep>,
    /// The time of the newest audit record.
    pub(crate) last_audited: Timestamp,
    /// The state's time when the wall clock was last not ahead. Every later date is in doubt.
    pub(crate) trusted_until: Timestamp,
}

impl ClusterClock {
    const fn new(reading: ClockReading, last_audited: Timestamp) -> Self {
        Self {
            wall: reading.wall,
            elapsed_ms: reading.elapsed_ms,
            counted: reading.wall,
            steady_since: reading,
            max_lag_ms: 0,
            steps: Vec::new(),
            last_audited,
            trusted_until: reading.wall,
        }
    }

    const fn status(&self) -> ClockStatus {
        let wall = self.wall.as_millis();
        let counted = self.counted.as_millis();
        match wall.abs_diff(counted) {
            0..=MAX_CLOCK_SKEW_MS => ClockStatus::Trusted,
            ms if wall > counted => ClockStatus::Ahead(Duration::from_millis(ms)),
            ms => ClockStatus::Behind(Duration::from_millis(ms)),
        }
    }

    const fn reading(&self) -> ClockReading {
        ClockReading { wall: self.wall, elapsed_ms: self.elapsed_ms }
    }

    /// Applies a reading. Returns true if the wall clock has stepped or its status has changed.
    fn advance(&mut self, reading: ClockReading) -> bool {
        let previous_status = self.status();
        self.counted = later(self.counted, reading.elapsed_ms.saturating_sub(self.elapsed_ms));
        self.elapsed_ms = self.elapsed_ms.max(reading.elapsed_ms);
        self.wall = follow(self.wall, reading.wall);

        if let ClockStatus::Behind(lag) = self.status()
            && self.is_undoing_recent_steps(lag)
        {
            self.accept();
            return true;
        }

        // The wall clock is steady while it advances like the elapsed time. A jump or a change of
        // status restarts the steady period.
        let steady_ms = self.elapsed_ms.saturating_sub(self.steady_since.elapsed_ms);
        let expected = later(self.steady_since.wall, steady_ms);
        if self.wall.as_millis().abs_diff(expected.as_millis()) > MAX_CLOCK_SKEW_MS
            || !self.status().is_same_kind(previous_status)
        {
            self.steady_since = self.reading();
            return true;
        }

        // A clock that is ahead is accepted after it has been steady for as long as its lead, but
        // at most for the acceptance delay. A clock that is behind is never accepted here.
        let steady = Duration::from_millis(steady_ms);
        let limit = Duration::from_millis(ACCEPTANCE_DELAY_MS);
        let is_accepted = match self.status() {
            ClockStatus::Trusted => steady >= limit,
            ClockStatus::Ahead(lead) => steady >= lead.min(limit),
            ClockStatus::Behind(_) => false,
        };
        if is_accepted {
            self.accept();
        }

        false
    }

    /// Returns true if a clock that is behind by `lag` only undoes forward steps of the last day. A
    /// small forward step is accepted before a day has passed, and correcting it must still be
    /// possible without an administrator.
    fn is_undoing_recent_steps(&self, lag: Duration) -> bool {
        let mut recent_ms: u64 = 0;
        for step in &self.steps {
            // `step.elapsed_ms` is the time of the acceptance, which followed the jump by the
            // step's size. Add the size to get the age of the jump.
            let age_ms =
                self.elapsed_ms.saturating_sub(step.elapsed_ms).saturating_add(step.size_ms);
            if step.size_ms > MAX_CLOCK_SKEW_MS && age_ms < ACCEPTANCE_DELAY_MS {
                recent_ms += step.size_ms;
            }
        }

        lag <= Duration::from_millis(recent_ms.saturating_add(MAX_CLOCK_SKEW_MS))
    }

    /// Returns the sum of the accepted forward steps, which only an accepted step back reduces.
    pub(crate) fn accepted_steps_ms(&self) -> u64 {
        self.steps.iter().map(|step| step.size_ms).fold(0, u64::saturating_add)
    }

    /// Sets the counted time to the wall clock, without letting any delay end sooner.
    fn accept(&mut self) {
        let wall = self.wall.as_millis();
        let counted = self.counted.as_millis();
        if wall > counted {
            self.steps.push(ClockStep { elapsed_ms: self.elapsed_ms, size_ms: wall - counted });
        }

        // A step back cancels the newest forward steps, so that they no longer lengthen waiting
        // periods.
        let mut back_ms = counted.saturating_sub(wall);
        for step in self.steps.iter_mut().rev() {
            let undone_ms = step.size_ms.min(back_ms);
            step.size_ms -= undone_ms;
            back_ms -= undone_ms;
        }
        self.steps.retain(|step| step.size_ms > 0);

        if self.steps.len() > MAX_CLOCK_STEPS {
            self.merge_smallest_step();
        }

        self.counted = self.wall;
        self.steady_since = self.reading();
    }

    /// Merges the smallest step, other than the newest, into the step after it. This is safe,
    /// because treating a step as more recent can only lengthen a waiting period.
    fn merge_smallest_step(&mut self) {
        let smallest =
            self.steps.iter().enumerate().rev().skip(1).min_by_key(|(_, step)| step.size_ms);
        let Some((index, _)) = smallest else { return };

        let smallest = self.steps.remove(index);
        if let Some(next) = self.steps.get_mut(index) {
            next.size_ms = next.size_ms.saturating_add(smallest.size_ms);
        }
    }
}

impl StateMeta {
    /// Advances the clock and [`Self::time`] by a reading. Returns true if the wall clock has
    /// stepped or its status has changed. A server calls this on a copy to learn the current time.
    pub fn advance_clock(&mut self, reading: ClockReading) -> bool {
        let clock = self.clock.get_or_insert_with(|| ClusterClock::new(reading, self.time));
        let has_changed = clock.advance(reading);

        let is_behind = matches!(clock.status(), ClockStatus::Behind(_));
        self.time = follow(self.time, if is_behind { clock.counted } else { clock.wall });
        let lag_ms = clock.counted.as_millis().saturating_sub(self.time.as_millis());
        clock.max_lag_ms = clock.max_lag_ms.max(lag_ms);
        if !matches!(clock.status(), ClockStatus::Ahead(_)) {
            clock.trusted_until = self.time;
        }

        has_changed
    }

    /// Accepts the wall clock as correct, and sets [`Self::time`] to it.
    pub(crate) fn accept_clock(&mut self) {
        if let Some(clock) = &mut self.clock {
            clock.accept();
            self.time = clock.wall;
            clock.trusted_until = clock.wall;
        }
    }

    /// Returns whether the wall clock agreed with the counted time at the last command.
    pub fn clock_status(&self) -> ClockStatus {
        self.clock.as_ref().map_or(ClockStatus::Trusted, ClusterClock::status)
    }

    /// Returns the time for which the cluster had run at the last command, in milliseconds.
    pub fn elapsed_ms(&self) -> u64 {
        self.clock.as_ref().map_or(0, |clock| clock.elapsed_ms)
    }

    /// Returns the verified time in milliseconds: a time that has no relation to the calendar,
    /// never goes back, and advances only while the cluster runs. Periods that are measured in it
    /// need no correction. In a test without clock readings, it is the state's time.
    pub(crate) fn verified_ms(&self) -> u64 {
        self.clock.as_ref().map_or(self.time.as_millis(), |clock| clock.elapsed_ms)
    }

    /// Returns the state's time without any lead that has not been accepted.
    pub fn accepted_time(&self) -> Timestamp {
        self.clock.as_ref().map_or(self.time, |clock| clock.counted.min(self.time))
    }

    /// Returns the time for audit records: the servers' clock, even if it is in doubt.
    pub(crate) fn audit_time(&self) -> Timestamp {
        match &self.clock {
            Some(clock) if matches!(clock.status(), ClockStatus::Behind(_)) => clock.wall,
            _ => self.time,
        }
    }

    /// Returns the time against which the end of a delay or a retention period of `period_ms` is
    /// checked. It is at most `now`. If a period began at some [`Self::time`] and has ended at the
    /// returned time, then the cluster has really run for the whole period, whatever the wall clock
    /// did.
    pub fn verified(&self, now: Timestamp, period_ms: u64) -> Timestamp {
        let Some(clock) = &self.clock else { return now };

        // Subtract the accepted forward steps, because that time has not really elapsed. Steps
        // older than the period are ignored: anything that began before them has already waited for
        // the whole period.
        let margin_ms = clock
            .steps
            .iter()
            .filter(|step| clock.elapsed_ms.saturating_sub(step.elapsed_ms) < period_ms)
            .map(|step| step.size_ms)
            .fold(clock.max_lag_ms, u64::saturating_add);
        now.min(earlier(clock.counted, margin_ms))
    }

    /// Returns [`Self::verified`] for a period of `days`.
    pub fn verified_days(&self, now: Timestamp, days: u32) -> Timestamp {
        self.verified(now, u64::from(days).saturating_mul(DAY_MS))
    }
}

/// Returns the later of the two times, so that a change of leader with a slightly slower clock does
/// not move the time back. Only if `new` is earlier by more than the tolerance, the clock was set
/// back, and `new` is returned.
fn follow(old: Timestamp, new: Timestamp) -> Timestamp {
    if later(new, MAX_CLOCK_SKEW_MS) < old { new } else { old.max(new) }
}

const fn later(time: Timestamp, ms: u64) -> Timestamp {
    Timestamp::from_millis(time.as_millis().saturating_add(ms))
}

pub(crate) const fn earlier(time: Timestamp, ms: u64) -> Timestamp {
    Timestamp::from_millis(time.as_millis().saturating_sub(ms))
}
