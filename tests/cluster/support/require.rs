//! Assertions for the prerequisites of the system tests. A missing prerequisite fails the test with
//! a message that names it; no test is ever skipped.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const REMEDY: &str = "run `tests/run` as root, which installs all prerequisites";

/// Asserts that the test runs as root.
#[track_caller]
pub(crate) fn root() {
    assert!(rustix::process::geteuid().is_root(), "this test needs root: {REMEDY}");
}

/// Asserts that a program is installed. `.ci/packages` lists the Debian packages.
#[track_caller]
pub(crate) fn tool(name: &str) {
    let mut command = Command::new("sh");
    command.args(["-c", "command -v \"$0\"", name]).stdout(Stdio::null());
    assert!(command.status().unwrap().success(), "this test needs the program {name}: {REMEDY}");
}

/// Asserts that all these programs are installed.
#[track_caller]
pub(crate) fn tools(names: &[&str]) {
    for name in names {
        tool(name);
    }
}

/// Asserts that a file or directory exists, and returns its path. A relative path starts at
/// `target/tools`, where `tests/install-tools` installs what Debian does not package.
#[track_caller]
pub(crate) fn file(path: &str) -> PathBuf {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/tools").join(path);
    assert!(path.exists(), "this test needs {}: {REMEDY}", path.display());
    path
}

/// Asserts that libfaketime is installed.
#[track_caller]
pub(crate) fn faketime() {
    file(&format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH));
}

/// Asserts that the tests' Python environment has `package`, and returns its interpreter.
#[track_caller]
pub(crate) fn python_with(package: &str) -> PathBuf {
    let python = file("python/bin/python3");
    let import = Command::new(&python).args(["-c", &format!("import {package}")]).output().unwrap();
    assert!(import.status.success(), "this test needs the Python package {package}: {REMEDY}");
    python
}
