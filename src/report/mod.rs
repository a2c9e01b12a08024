//! Reports: the state of all devices in memory, and what can be asked of it.
//!
//! The table is derived from the applied state and follows it (`docs/decisions`, "Reports come from a table in memory"). Nothing here asks who may
//! see what: callers say which groups of devices count.

mod cells;
mod csv;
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

pub use cells::{Cell, Cells, Lines};
pub use csv::Csv;
pub use export::{ExportLine, ExportTable, Exporter};
pub use fleet::{Counts, Fleet, KeyFacts};
pub use kinds::Report;
pub use namesakes::Namesake;
pub use recovery_audit::{AUDIT_COLUMNS, KeyType, Requests};
pub use selection::{Filter, Mark, Order, Selection};
