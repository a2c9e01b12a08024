//! The `holdfast-agent` program.

#![forbid(unsafe_code)]

use std::process::ExitCode;

fn main() -> ExitCode {
    holdfast_agent::program::run()
}
