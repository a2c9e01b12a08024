//! The server that the tests of the harness start.

use std::path::{Path, PathBuf};

/// Returns the `holdfast` program in `HOLDFAST_TEST_PROGRAMS`, or else the one beside the harness.
pub(crate) fn server() -> PathBuf {
    let server = match std::env::var_os("HOLDFAST_TEST_PROGRAMS") {
        Some(dir) => Path::new(&dir).join("holdfast"),
        None => Path::new(env!("CARGO_BIN_EXE_holdfast-chaos")).with_file_name("holdfast"),
    };
    assert!(server.is_file(), "{} is not built: use `tests/run`", server.display());
    server
}
