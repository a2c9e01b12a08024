//! Reads the audit records of an export or of a feed file (`audit.records_file`).
//!
//! A feed file holds only the records that one server forwarded while it was the leader, may repeat
//! some, and may contain torn lines. Each line is therefore checked alone, and the caller follows
//! the hash chain.

use std::io::BufRead;

use holdfast_core::domain::{AuditRecord, ClusterId};
use serde_json::{Map, Value};

use super::EvidenceError;
use super::export::RecordLine;
use super::lines::Lines;

/// A line of an export or a feed file, other than the first and last line of an export.
#[derive(Debug)]
pub enum SavedLine {
    /// A record whose fields match its hash.
    Record(Box<AuditRecord>),
    /// The line with this number is not a record, or its fields do not match its hash.
    Damaged(u64),
}

/// A reader of the audit records in an export or a feed file.
pub struct RecordReader<R> {
    lines: Lines<R>,
    cluster: ClusterId,
}

impl<R: BufRead> RecordReader<R> {
    /// Creates a reader of a file that must belong to `cluster`.
    pub const fn new(reader: R, cluster: ClusterId) -> Self {
        Self { lines: Lines::new(reader), cluster }
    }

    /// Returns the next line, or `None` at the end of the file.
    ///
    /// # Errors
    /// Fails if the file cannot be read, has an overlong line, or names another cluster.
    pub fn next_line(&mut self) -> Result<Option<SavedLine>, EvidenceError> {
        while let Some(line) = self.lines.next_line()? {
            let damaged = SavedLine::Damaged(line.number);
            let Ok(mut fields) = serde_json::from_slice::<Map<String, Value>>(line.text()) else {
                return Ok(Some(damaged));
            };

            // Remove the fields that exports and feed files add around a record (`cluster_id`,
            // `line` and `time`), because `RecordLine` rejects unknown fields.
            let stated = fields.remove("cluster_id").and_then(|id| id.as_str()?.parse().ok());
            if let Some(stated) = stated.filter(|stated| *stated != self.cluster) {
                let error = EvidenceError::Cluster { stated, expected: self.cluster };
                return Err(error.at_line(line.number));
            }

            let kind = fields.remove("line");
            if kind.is_some_and(|kind| kind == "header" || kind == "end") {
                continue;
            }

            fields.remove("time");
            if let Ok(record_line) = serde_json::from_value::<RecordLine>(fields.into())
                && let Ok(record) = record_line.to_record()
                && record.hash() == record_line.hash
            {
                return Ok(Some(SavedLine::Record(Box::new(record))));
            }
            return Ok(Some(damaged));
        }

        Ok(None)
    }
}
