//! The output type for the marks of a device: retired, lost and legal hold.

use holdfast_proto::v1;
use serde::Serialize;

use crate::console::time;

/// The output form of who put a device into a state, when and why.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MarkView {
    /// The administrator who set the mark, or the leader for an automatic retirement.
    pub by: String,
    /// When the mark was set, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The reason that was given for the mark.
    pub reason: String,
}

impl From<v1::Mark> for MarkView {
    fn from(mark: v1::Mark) -> Self {
        Self { by: mark.by, at_ms: mark.at_ms, reason: mark.reason }
    }
}

impl MarkView {
    /// Returns a sentence that begins with `event` and gives the date, the author and the reason.
    pub(crate) fn sentence(&self, event: &str) -> String {
        format!("{event} on {} by {}: {}.", time(self.at_ms), self.by, self.reason)
    }

    /// Returns the warning that is shown with every key of a device that has this lost mark.
    pub fn lost_warning(&self) -> String {
        let sentence = self.sentence("This device was marked as LOST");
        format!("{sentence} Disclosing its key needs a second person's approval.")
    }
}
