//! The programs under test. The release gate sets `HOLDFAST_TEST_PROGRAMS` to the directory of the
//! packaged programs. Without that variable, the tests use the programs of their own build.

#![allow(dead_code, reason = "each test program includes this file, and needs only a part of it")]

use std::sync::LazyLock;

/// The path of the `holdfast` program that has the test hooks of the feature `testing`.
pub(crate) const HOLDFAST_WITH_HOOKS: &str = env!("CARGO_BIN_EXE_holdfast");

/// Returns the absolute path of the `holdfast` program.
pub(crate) fn holdfast() -> &'static str {
    static PACKAGED: LazyLock<Option<String>> = LazyLock::new(|| packaged("holdfast"));
    PACKAGED.as_deref().unwrap_or(HOLDFAST_WITH_HOOKS)
}

/// Returns the absolute path of the `holdfast-agent` program.
pub(crate) fn agent() -> &'static str {
    static PACKAGED: LazyLock<Option<String>> = LazyLock::new(|| packaged("holdfast-agent"));
    PACKAGED.as_deref().unwrap_or(env!("CARGO_BIN_EXE_holdfast-agent"))
}

/// Returns the absolute path of a packaged program, or `None` if the tests use their own build.
///
/// # Panics
///
/// Panics if the directory lacks the program, so that no test silently uses the debug build.
pub(crate) fn packaged(name: &str) -> Option<String> {
    let directory = std::env::var_os("HOLDFAST_TEST_PROGRAMS")?;
    let path = std::path::absolute(directory).unwrap().join(name);
    assert!(path.is_file(), "HOLDFAST_TEST_PROGRAMS: {} does not exist", path.display());

    Some(path.into_os_string().into_string().unwrap())
}
