//! A Jepsen-style fault-injection harness: real servers, a workload that imitates agents, the help
//! desk and auditors, faults, and checkers that analyse the resulting history.
//!
//! `env` provides hosts, links and disks; `fault` breaks and heals them; `workload` calls the
//! servers and writes the [`history`]; `check` reads only the history, so that a recorded run can
//! be checked again; `report` presents the verdict. [`simulate`] runs the deterministic simulation
//! instead. [`controls`] uses injected bugs to show that the checkers detect anomalies.

#![forbid(unsafe_code)]

pub mod check;
pub mod controls;
pub mod env;
pub mod fault;
pub mod history;
pub mod recorder;
pub mod report;
pub mod run;
mod sample;
mod scan;
pub mod schedule;
pub mod simulate;
pub mod workload;
