//! The `holdfast-agent` program.

#![forbid(unsafe_code)]

fn main() {
    holdfast_core::process::exit(holdfast_agent::cli::run())
}
