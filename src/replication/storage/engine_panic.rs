//! Catches panics of the state store's engine on damaged files, so that the state store can be
//! discarded and rebuilt.
//!
//! Any other panic terminates the process (`server/process.rs`), so the panic hook needs to know
//! which panics are caught here.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};

thread_local! {
    static DEPTH: Cell<usize> = const { Cell::new(0) };
}

/// Returns true if this thread is in a storage engine call whose panics are caught instead of
/// terminating the process.
pub fn panics_are_caught() -> bool {
    DEPTH.get() > 0
}

/// Runs a call into the state store's engine, and returns a panic as an error.
pub(super) fn catch_engine_panic<T>(call: impl FnOnce() -> T) -> std::thread::Result<T> {
    struct DepthGuard;
    impl Drop for DepthGuard {
        fn drop(&mut self) {
            DEPTH.set(DEPTH.get() - 1);
        }
    }

    DEPTH.set(DEPTH.get() + 1);
    let _guard = DepthGuard;
    catch_unwind(AssertUnwindSafe(call))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panics_are_caught_is_true_only_inside_the_wrapper() {
        assert!(!panics_are_caught());
        assert!(catch_engine_panic(|| catch_engine_panic(panics_are_caught)).unwrap().unwrap());
        assert!(catch_engine_panic(|| panic!("damaged")).is_err());
        assert!(!panics_are_caught());
    }
}
