//! Measures the duration of a short operation.

use std::time::{Duration, Instant};

/// Minimum duration of one sample, so that the resolution of the clock does not matter.
const MIN_SAMPLE_DURATION: Duration = Duration::from_millis(200);
const SAMPLES: usize = 15;

/// Prints the median, minimum and maximum duration of one operation. `sample` performs the given
/// number of rounds, of `per_round` operations each, and returns the time that they took.
#[allow(clippy::print_stdout, reason = "the result of a benchmark")]
pub(crate) fn measure(name: &str, per_round: u32, mut sample: impl FnMut(u32) -> Duration) {
    // Finding the number of rounds also warms the caches.
    let mut rounds = 1;
    while sample(rounds) < MIN_SAMPLE_DURATION {
        rounds *= 2;
    }
    let mut times = [(); SAMPLES].map(|()| sample(rounds) / rounds / per_round);
    times.sort_unstable();
    let [min, .., max] = times;
    println!("{name}: {:.2?} ({min:.2?} to {max:.2?})", times[SAMPLES / 2]);
}

/// Measures an operation that needs no preparation. One call performs `per_call` operations.
#[allow(dead_code, reason = "not every benchmark uses this function")]
pub(crate) fn measure_calls<T>(name: &str, per_call: u32, mut call: impl FnMut() -> T) {
    measure(name, per_call, |rounds| {
        let start = Instant::now();
        for _ in 0..rounds {
            std::hint::black_box(call());
        }
        start.elapsed()
    });
}
