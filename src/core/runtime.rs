//! Threads and randomness, which a simulation controls to make its runs deterministic.
//!
//! In a server, blocking work runs on dedicated threads and randomness is seeded by the operating
//! system. On a simulation thread ([`simulate`]), everything runs sequentially on that thread and
//! randomness comes from the simulation's seed. Only `tests/simulation` calls that function, which
//! `tests/architecture` enforces.
//!
//! Keys and nonces are never generated here: they always come from the operating system.

use std::cell::{Cell, RefCell};

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use uuid::Uuid;

/// Maximum delay of a write to a simulated slow disk, in milliseconds.
const MAX_WRITE_DELAY_MS: u64 = 30;

thread_local! {
    static SLOW: Cell<bool> = const { Cell::new(false) };
    static SIMULATION_RNG: RefCell<Option<StdRng>> = const { RefCell::new(None) };
}

/// Permanently turns the current thread into a simulation thread.
pub fn simulate(seed: u64) {
    SIMULATION_RNG.with_borrow_mut(|rng| *rng = Some(StdRng::seed_from_u64(seed)));
}

/// Enables slow disks for the simulation on this thread: log writes are delayed slightly.
pub fn slow_disks() {
    SLOW.set(true);
}

/// Returns a random delay for a simulated disk write, or `None` unless this is a simulation with
/// slow disks.
pub fn simulated_write_delay() -> Option<std::time::Duration> {
    if !(SLOW.get() && simulated()) {
        return None;
    }

    Some(std::time::Duration::from_millis(1 + random_u64() % MAX_WRITE_DELAY_MS))
}

/// Returns true if the current thread runs a simulation.
pub fn simulated() -> bool {
    SIMULATION_RNG.with_borrow(Option::is_some)
}

/// Returns a random number. It must not be used for secrets.
pub fn random_u64() -> u64 {
    SIMULATION_RNG.with_borrow_mut(|rng| match rng {
        Some(rng) => rng.next_u64(),
        None => rand::rng().next_u64(),
    })
}

/// Returns the salt for a command. Outside a simulation it comes from a cryptographically secure
/// generator, because an attacker who predicts it can test guesses of erased data.
pub fn random_salt() -> crate::domain::Salt {
    let mut bytes = [0; 16];
    SIMULATION_RNG.with_borrow_mut(|rng| match rng {
        Some(rng) => rng.fill_bytes(&mut bytes),
        None => rand::rng().fill_bytes(&mut bytes),
    });
    crate::domain::Salt(bytes)
}

/// Returns a random UUID (version 4).
pub fn random_uuid() -> Uuid {
    let high = random_u64();
    let low = random_u64();
    uuid::Builder::from_random_bytes((u128::from(high) << 64 | u128::from(low)).to_be_bytes())
        .into_uuid()
}

/// The error for blocking work that panicked.
#[derive(Debug, thiserror::Error)]
#[error("the work was interrupted")]
pub struct TaskInterrupted;

/// Runs blocking work off the async worker threads, and waits for it. In a simulation the work runs
/// inline.
///
/// If the runtime's shutdown cancels the work, this future never completes, and the runtime later
/// drops the waiting task. This is deliberate: the client then sees a closed connection and tries
/// another server, whereas an error would reach it as an internal error, which it does not retry.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, TaskInterrupted> {
    if simulated() {
        return Ok(work());
    }

    match tokio::task::spawn_blocking(work).await {
        Err(error) if error.is_cancelled() => std::future::pending().await,
        result => result.map_err(|_| TaskInterrupted),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shutdown_of_the_runtime_is_not_reported_as_an_error() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        assert!(runtime.block_on(blocking(|| panic!("a bug"))).is_err());

        let handle = runtime.handle().clone();
        runtime.shutdown_background();
        let _entered = handle.enter();

        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        assert!(std::pin::pin!(blocking(|| ())).poll(&mut context).is_pending());
    }

    #[test]
    fn randomness_is_deterministic_only_on_a_simulation_thread() {
        let draws = |seed: Option<u64>| {
            let thread = std::thread::spawn(move || {
                seed.into_iter().for_each(simulate);
                (random_u64(), random_uuid())
            });
            thread.join().unwrap()
        };

        assert_eq!(draws(Some(1)), draws(Some(1)));
        assert_ne!(draws(Some(1)), draws(Some(2)));
        assert_ne!(draws(None), draws(None));
        assert!(!simulated());
    }

    #[tokio::test]
    async fn blocking_work_runs_on_another_thread_unless_simulated() {
        let here = std::thread::current().id();
        assert_ne!(blocking(move || std::thread::current().id()).await.unwrap(), here);

        simulate(1);
        assert_eq!(blocking(move || std::thread::current().id()).await.unwrap(), here);
    }
}
