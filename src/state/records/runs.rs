//! Detects running machines that act as one device, whichever certificates they use.
//!
//! Each report carries the id of the agent's run, which is new after every start and every sleep.
//! On one machine, a run that has been followed by another has ended. Its last report can still
//! arrive late, from the spool or from a restored backup, so one alternation proves nothing.

use holdfast_core::domain::Timestamp;

use crate::bounds::{CONFLICT_ALTERNATIONS, MAX_RUNS, RUN_TIMEOUT_MS};

/// An uninterrupted run of an agent that has reported for a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AgentRun {
    /// The random id that the agent drew for the run.
    pub id: u64,
    /// When the run last reported.
    pub reported_at: Timestamp,
    /// How often the run has reported again after another run had reported.
    pub alternations: u32,
}

/// Records a report of run `id` in `runs`, which is ordered with the most recent first. Returns
/// true if the report proves that another machine is running as the same device.
pub(crate) fn record_run(runs: &mut Vec<AgentRun>, id: u64, now: Timestamp) -> bool {
    let is_recent = |run: &AgentRun| {
        now.as_millis().saturating_sub(run.reported_at.as_millis()) <= RUN_TIMEOUT_MS
    };

    let Some(position) = runs.iter().position(|run| run.id == id) else {
        if runs.len() >= MAX_RUNS {
            runs.retain(is_recent);
        }

        // If the list is still full, evict the oldest run of the newer half that has never
        // alternated. The newer half makes room, so that a list filled by restarts cannot keep a
        // new run out. The older half is never evicted, because many clones would otherwise evict
        // each other before they report again.
        if runs.len() >= MAX_RUNS
            && let Some(evicted_position) =
                runs.iter().take(MAX_RUNS / 2).rposition(|run| run.alternations == 0)
        {
            runs.remove(evicted_position);
        }

        if runs.len() < MAX_RUNS {
            runs.insert(0, AgentRun { id, reported_at: now, alternations: 0 });
        }
        return false;
    };

    let previous = runs.remove(position);

    // A position above 0 means that another run has reported since this run's last report.
    let alternations = previous.alternations.saturating_add(u32::from(position > 0));
    let is_alternating = |run: &AgentRun| run.alternations >= CONFLICT_ALTERNATIONS;
    let run = AgentRun { id, reported_at: now, alternations };

    // There is a conflict if this run and a run that has reported in between have both alternated
    // often enough.
    let is_conflict = is_alternating(&run) && runs.iter().take(position).any(is_alternating);

    if position == 0 {
        runs.retain(is_recent);
    }
    runs.insert(0, run);
    is_conflict
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the index of the first report that proves a conflict. Each character is a report of
    /// the run with that name.
    fn first_conflict(reports: &str, interval_ms: u64) -> Option<usize> {
        let mut runs = Vec::new();
        let mut now = 0;
        reports.bytes().position(|id| {
            now += interval_ms;
            let is_conflict = record_run(&mut runs, id.into(), Timestamp::from_millis(now));
            assert!(runs.len() <= MAX_RUNS);
            is_conflict
        })
    }

    #[test]
    fn alternating_runs_are_a_conflict_at_any_interval() {
        for interval_ms in [1, RUN_TIMEOUT_MS / 5, 6 * RUN_TIMEOUT_MS] {
            assert_eq!(first_conflict("ABABAB", interval_ms), Some(5));
        }
        assert_eq!(first_conflict("AABBABBAB", 60_000), Some(8));
    }

    #[test]
    fn many_clones_and_earlier_restarts_do_not_hide_a_conflict() {
        assert_eq!(first_conflict(&"ABCDEFGHIJKLMNOPQRSTUVWXYZ".repeat(3), 60_000), Some(53));
        assert_eq!(first_conflict("qrstuvwxyzABABAB", 60_000), Some(15));
    }

    #[test]
    fn one_machine_is_never_a_conflict() {
        for (story, reports) in [
            ("restarts, sleep and dual boot", "AABBCDDDEFGGHH"),
            ("single reports while the service is stopped", "AAxyzBB"),
            ("a report that arrives late", "ABABBB"),
            ("two systems that each deliver a spooled report", "ABACBDDD"),
            ("images with a spooled report, restored again and again", "AwAxAyAzBsBtBuBv"),
        ] {
            for interval_ms in [1, RUN_TIMEOUT_MS / 3, 6 * RUN_TIMEOUT_MS] {
                assert_eq!(first_conflict(reports, interval_ms), None, "{story}");
            }
        }
    }
}
