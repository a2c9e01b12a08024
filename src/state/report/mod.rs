//! Reports: the state of all devices in memory, and what can be asked of it.
//!
//! The table is derived from the applied state and follows it (`docs/decisions`, "Reports come from a table in memory"). Nothing here asks who may
//! see what: callers say which groups of devices count.

#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "the lint guards the state machine; a new report needs no new arm here"
)]

mod exemptions;
mod export;
mod fleet;
mod idle;
mod kinds;
mod namesakes;
mod pool;
mod recovery_audit;
mod row;
mod rows;
mod selection;

pub use export::{ExportLine, ExportTable, Exporter};
pub use fleet::{Counts, Fleet, KeyFacts};
pub use kinds::{day_line, device_lines, summary_line};
pub use namesakes::Namesake;
pub use recovery_audit::{AUDIT_COLUMNS, KeyType, Requests};
pub use selection::{Filter, Mark, Order, Selection};
