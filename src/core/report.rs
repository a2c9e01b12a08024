//! The catalogue of reports and their output formats, which servers and clients share.

mod catalogue;
mod cells;
mod csv;

pub use catalogue::Report;
pub use cells::{Cell, Cells, LineSink};
pub use csv::Csv;
