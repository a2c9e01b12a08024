//! Checks for prerequisites that an ordinary machine may lack. If one is missing, the test reports
//! that it is skipped and passes, unless `HOLDFAST_REQUIRE=all` is set.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Returns true if the test runs as root, and reports a skip otherwise.
pub(crate) fn root() -> bool {
    rustix::process::geteuid().is_root() || lacks("it needs root")
}

/// Returns true if a program is installed, and reports a skip otherwise. `.ci/packages` lists the
/// Debian packages.
pub(crate) fn tool(name: &str) -> bool {
    let mut command = Command::new("sh");
    command.args(["-c", "command -v \"$0\"", name]).stdout(Stdio::null());
    command.status().unwrap().success() || lacks(&format!("it needs the program {name}"))
}

/// Returns a Python interpreter that has `package`: the one that `.ci/run` installs, or the one
/// that `HOLDFAST_PYTHON` specifies.
pub(crate) fn python_with(package: &str) -> Option<PathBuf> {
    let own = || Path::new(env!("CARGO_MANIFEST_DIR")).join("target/tools/python/bin/python3");
    let python = std::env::var_os("HOLDFAST_PYTHON").map_or_else(own, PathBuf::from);
    let import = format!("import {package}");
    let found = Command::new(&python).args(["-c", &import]).output();
    if found.is_ok_and(|found| found.status.success()) {
        return Some(python);
    }
    lacks(&format!(
        "it needs the Python package {package}: python3 -m venv target/tools/python && target/tools/python/bin/pip install -r .ci/python-packages ({} has none)",
        python.display()
    ));
    None
}

/// Prints why the test is skipped and returns false. Panics instead if `HOLDFAST_REQUIRE=all` is
/// set.
pub(crate) fn lacks(what: &str) -> bool {
    let required = std::env::var_os("HOLDFAST_REQUIRE").is_some_and(|value| value == "all");
    assert!(!required, "HOLDFAST_REQUIRE=all, and {what}");
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");
    // Unlike `println!`, a direct write is not captured by the test runner, so the skip is always
    // visible.
    drop(writeln!(std::io::stderr(), "SKIPPED: {test}: {what}"));
    false
}
