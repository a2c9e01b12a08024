//! Errors from verifying evidence. Each variant is a check that failed.

use holdfast_core::crypto::CryptoError;
use holdfast_core::domain::{ClusterId, FieldError, NodeId, Timestamp};

use crate::ClientError;

/// The reason why an evidence file could not be read, written or verified.
#[derive(Debug, thiserror::Error)]
pub enum EvidenceError {
    #[error("it can't be read: {0}")]
    Read(#[source] std::io::Error),
    #[error("it can't be written: {0}")]
    Write(#[source] std::io::Error),
    /// The file exceeds the size limit for its kind.
    #[error("it is too large for a {what}: it has more than {most} bytes")]
    TooLarge {
        /// The expected kind of file.
        what: &'static str,
        /// The size limit, in bytes.
        most: u64,
    },
    /// The file is not the expected JSON.
    #[error("it is not a well-formed {what}: {fault}")]
    Malformed {
        /// The expected kind of file.
        what: &'static str,
        /// The location and description of the fault.
        fault: String,
    },
    /// The file has another format, or an unknown version of the format.
    #[error("its format is {found:?}, not {expected:?}")]
    Format { expected: &'static str, found: String },
    /// A field has an invalid value.
    #[error(transparent)]
    Field(#[from] FieldError),
    /// The evidence belongs to another cluster.
    #[error("it is from cluster {stated}, not {expected}")]
    Cluster {
        /// The cluster named in the file.
        stated: ClusterId,
        expected: ClusterId,
    },
    /// A field differs from its expected value.
    #[error("its {what} is {stated}, not {expected}")]
    Mismatch {
        /// The name of the field.
        what: &'static str,
        /// The value in the file.
        stated: String,
        expected: String,
    },
    /// The evidence is dated in the future.
    #[error(
        "it is dated {}, which is in the future: it is now {} by this machine's clock",
        format_time(*stated),
        format_time(*now)
    )]
    Future {
        /// The time stated in the file.
        stated: Timestamp,
        now: Timestamp,
    },
    /// The named node did not sign the evidence with a valid certificate.
    #[error("its signature by node {node} does not verify")]
    Signature {
        /// The node named in the file.
        node: NodeId,
        /// The check that failed.
        #[source]
        source: CryptoError,
    },
    /// An error in one line.
    #[error("line {line}: {source}")]
    Line {
        /// The line number, starting at 1.
        line: u64,
        source: Box<Self>,
    },
    /// The file is truncated in the middle of a line.
    #[error("it was cut off in the middle of a line")]
    TruncatedLine,
    /// The hash chain is broken at the record that the error names.
    #[error(transparent)]
    Chain(ClientError),
    /// The export lacks the end line that marks it as complete.
    #[error("it was cut off after record {last}: the line that ends an export is missing")]
    MissingEndLine {
        /// The last record in the file.
        last: u64,
    },
    /// A line appears where it does not belong.
    #[error("{0}")]
    Misplaced(&'static str),
    /// The export ends before a record that, by the export's own date, already existed when it was
    /// written.
    #[error(
        "it ends at record {last}, but {source_of} shows that record {known} exists, and its header states that it was exported later, at {}: its end was cut off",
        format_time(*exported)
    )]
    Truncated {
        /// The last record in the file.
        last: u64,
        /// The record that is known to exist.
        known: u64,
        /// A description of the anchor that shows this.
        source_of: String,
        /// The export time stated in the file.
        exported: Timestamp,
    },
    /// The export ends before a record that is known to exist, but may have been written before
    /// that record. An attacker who truncates the file can make it look the same, so the export is
    /// not proven complete.
    #[error(
        "it ends at record {last}, but {source_of} shows that record {known} exists: either it was exported before that record, or its end was cut off, and the file does not show which{}. Take a checkpoint first and then export, or verify it against a checkpoint from before the export",
        up_to(*good)
    )]
    PossiblyTruncated {
        /// The last record in the file.
        last: u64,
        /// The record that is known to exist.
        known: u64,
        /// A description of the anchor that shows this.
        source_of: String,
        /// The last record whose hash matches an anchor; 0 for none.
        good: u64,
    },
    /// The export covers only a range of records, and an anchor refers to a later record.
    #[error(
        "it is an export of records {first} to {last} only, and {source_of} is for record {known}: verifying it requires a checkpoint of a record in that range"
    )]
    PartialExport {
        /// The first record in the file.
        first: u64,
        /// The last record in the file.
        last: u64,
        /// The record that the anchor refers to.
        known: u64,
        /// A description of the anchor.
        source_of: String,
    },
    /// A record's hash differs from the hash in an anchor.
    #[error(
        "record {known} has another hash than {source_of} shows: the chain was rewritten at this record or before{}",
        after(*good)
    )]
    Rewritten {
        /// The record's sequence number.
        known: u64,
        /// A description of the anchor.
        source_of: String,
        /// The last record whose hash matches an anchor; 0 for none.
        good: u64,
    },
    /// No anchor refers to a record in the file.
    #[error(
        "it cannot be verified: {source_of} is about record {known}, which comes before record {first}, the first of the file"
    )]
    NotCovered {
        /// The record that the anchor refers to.
        known: u64,
        /// A description of the anchor.
        source_of: String,
        /// The first record in the file.
        first: u64,
    },
}

fn after(good: u64) -> String {
    if good == 0 { String::new() } else { format!(", and after record {good}, which is verified") }
}

fn up_to(good: u64) -> String {
    if good == 0 { String::new() } else { format!("; up to record {good} it is verified") }
}

/// Formats a timestamp for display.
pub fn format_time(time: Timestamp) -> String {
    let ms = i64::try_from(time.as_millis()).ok();
    let time = ms.and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    time.map_or_else(|| "a time that is out of range".to_owned(), |time| time.to_string())
}

impl EvidenceError {
    /// Adds a line number to the error.
    pub(super) fn at_line(self, line: u64) -> Self {
        Self::Line { line, source: Box::new(self) }
    }
}
