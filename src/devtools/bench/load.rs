//! Closed-loop load generation and its measurements.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use holdfast_client::{ClientError, ErrorKind};
use parking_lot::Mutex;

/// Upper bound of the latency histogram, in microseconds.
const MAX_LATENCY_MICROS: u64 = 120_000_000;
/// Number of consecutive errors after which a benchmark client gives up.
const MAX_CONSECUTIVE_ERRORS: u32 = 50;
/// Minimum length of a gap between successful requests for the benchmark to report it individually.
pub(super) const MIN_REPORTED_GAP: Duration = Duration::from_millis(100);

/// One benchmark client, which sends its workload's requests one at a time.
pub(super) trait Worker: Send + 'static {
    /// Sends one request and waits for the response.
    fn step(&mut self) -> impl Future<Output = Step> + Send;
}

/// The outcome of one benchmark request.
pub(super) enum Step {
    /// The request succeeded.
    Done,
    /// The request failed, but the client may send further requests.
    Failed(ClientError),
    /// The request failed, and the client cannot continue.
    Finished(ClientError),
}

/// The latencies and errors of all benchmark clients that share a connection.
struct ConnectionStats {
    latency: Histogram<u64>,
    errors: BTreeMap<&'static str, u64>,
    samples: BTreeMap<&'static str, String>,
}

/// Tracks the periods of a benchmark run in which no request succeeded.
#[derive(Debug, Default)]
struct Gaps {
    last: Option<Instant>,
    longest: Duration,
    over_floor: Vec<ReportedGap>,
}

/// A period of at least [`MIN_REPORTED_GAP`] in which no request succeeded.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ReportedGap {
    /// Time from the start of the run to the start of the gap.
    pub(super) offset: Duration,
    pub(super) length: Duration,
}

/// The measurements of a benchmark run, combined over all connections.
pub(super) struct Measurements {
    /// Latencies of all successful requests, in microseconds.
    pub(super) latency: Histogram<u64>,
    /// Number of failed requests by error kind.
    pub(super) errors: BTreeMap<&'static str, u64>,
    /// One sample message for each error kind.
    pub(super) samples: BTreeMap<&'static str, String>,
    /// Time from the start to the last successful response, capped at the duration of the run.
    pub(super) elapsed: Duration,
    /// Longest time without an acknowledged request.
    pub(super) longest_gap: Duration,
    /// Gaps of at least [`MIN_REPORTED_GAP`].
    pub(super) gaps: Vec<ReportedGap>,
}

/// Creates an empty histogram for latencies in microseconds. This does not fail in practice,
/// because the bounds are valid constants.
pub(super) fn histogram() -> Result<Histogram<u64>, hdrhistogram::CreationError> {
    Histogram::new_with_bounds(1, MAX_LATENCY_MICROS, 3)
}

/// Runs all benchmark workers for `time` and returns their combined measurements. Worker `n`
/// records into the statistics of connection `n % lanes`.
pub(super) async fn run<W: Worker>(
    workers: Vec<W>,
    lanes: usize,
    time: Duration,
) -> Result<Measurements, hdrhistogram::CreationError> {
    let mut stats = Vec::new();
    for _ in 0..lanes.max(1) {
        let lane = ConnectionStats {
            latency: histogram()?,
            errors: BTreeMap::new(),
            samples: BTreeMap::new(),
        };
        stats.push(Arc::new(Mutex::new(lane)));
    }

    let started = Instant::now();
    let end = started.checked_add(time).unwrap_or(started);
    let gaps = Arc::new(Mutex::new(Gaps { last: Some(started), ..Gaps::default() }));
    let mut tasks = Vec::new();
    for (worker, lane) in workers.into_iter().zip(stats.iter().cycle()) {
        let lane = Arc::clone(lane);
        let gaps = Arc::clone(&gaps);
        tasks.push(tokio::spawn(run_client(worker, lane, gaps, started, end)));
    }

    for task in tasks {
        // If a task panicked, the panic hook has already reported it. The error is ignored, so that
        // the task's earlier measurements still count.
        match task.await {
            Ok(()) | Err(_) => {}
        }
    }

    let mut measurements = Measurements {
        latency: histogram()?,
        errors: BTreeMap::new(),
        samples: BTreeMap::new(),
        elapsed: started.elapsed().min(time),
        longest_gap: Duration::ZERO,
        gaps: Vec::new(),
    };
    for lane in &stats {
        let lane = lane.lock();
        // The histograms have equal bounds, so adding them cannot fail.
        measurements.latency += &lane.latency;
        for (kind, count) in &lane.errors {
            let sum = measurements.errors.entry(kind).or_default();
            *sum = sum.saturating_add(*count);
        }
        measurements
            .samples
            .extend(lane.samples.iter().map(|(kind, sample)| (*kind, sample.clone())));
    }

    let mut gaps = gaps.lock();
    if let Some(last) = gaps.last {
        let until_last_response =
            last.saturating_duration_since(started).max(Duration::from_millis(1));
        measurements.elapsed = measurements.elapsed.min(until_last_response);
    }

    // The time from the last success to the end of the run is a gap too.
    gaps.end_gap(end.min(Instant::now()), started);
    measurements.longest_gap = gaps.longest;
    measurements.gaps = std::mem::take(&mut gaps.over_floor);

    Ok(measurements)
}

async fn run_client<W: Worker>(
    mut worker: W,
    lane: Arc<Mutex<ConnectionStats>>,
    gaps: Arc<Mutex<Gaps>>,
    started: Instant,
    end: Instant,
) {
    let mut consecutive_errors = 0_u32;
    loop {
        let request_start = Instant::now();
        if request_start >= end {
            return;
        }

        let step = worker.step().await;
        let now = Instant::now();
        let (error, is_finished) = match step {
            Step::Done => {
                let latency = now.saturating_duration_since(request_start);
                let micros = u64::try_from(latency.as_micros()).unwrap_or(MAX_LATENCY_MICROS);
                lane.lock().latency.saturating_record(micros);
                gaps.lock().end_gap(now, started);
                consecutive_errors = 0;
                continue;
            }
            Step::Failed(error) => {
                consecutive_errors = consecutive_errors.saturating_add(1);
                (error, consecutive_errors >= MAX_CONSECUTIVE_ERRORS)
            }
            Step::Finished(error) => (error, true),
        };

        lane.lock().record_error(&error);
        if is_finished {
            return;
        }
    }
}

impl ConnectionStats {
    fn record_error(&mut self, error: &ClientError) {
        let kind: ErrorKind = error.kind();
        let count = self.errors.entry(kind.as_str()).or_default();
        *count = count.saturating_add(1);
        self.samples.entry(kind.as_str()).or_insert_with(|| error.to_string());
    }
}

impl Gaps {
    /// Records the gap from the last success until `now`, and starts the next gap.
    fn end_gap(&mut self, now: Instant, started: Instant) {
        if let Some(last) = self.last {
            let gap = now.saturating_duration_since(last);
            self.longest = self.longest.max(gap);
            if gap >= MIN_REPORTED_GAP {
                let offset = last.saturating_duration_since(started);
                self.over_floor.push(ReportedGap { offset, length: gap });
            }
        }

        // Clients read the clock before they take the lock, so `now` can be earlier than `last`.
        self.last = self.last.max(Some(now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Slow(u32);

    impl Worker for Slow {
        async fn step(&mut self) -> Step {
            self.0 += 1;
            if self.0 == 3 {
                return Step::Finished(ClientError::BadResponse("enough".to_owned()));
            }
            Step::Done
        }
    }

    #[tokio::test]
    async fn each_success_and_failure_is_counted_once() {
        let workers = vec![Slow(0), Slow(0), Slow(0)];
        let measured = run(workers, 2, Duration::from_secs(60)).await.unwrap();
        assert_eq!(measured.latency.len(), 6);
        assert_eq!(measured.errors.get("integrity"), Some(&3));
    }

    #[test]
    fn the_longest_gap_counts_from_the_start() {
        let started = Instant::now();
        let mut gaps = Gaps { last: Some(started), ..Gaps::default() };

        gaps.end_gap(started + Duration::from_millis(300), started);
        gaps.end_gap(started + Duration::from_millis(310), started);

        assert_eq!(gaps.longest, Duration::from_millis(300));
        let expected = ReportedGap { offset: Duration::ZERO, length: Duration::from_millis(300) };
        assert_eq!(gaps.over_floor, [expected]);
    }
}
