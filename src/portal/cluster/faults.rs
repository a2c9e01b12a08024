//! The cluster's list of faults, as Home and the page of the servers show it.

use askama::Template;
use holdfast_client::views::FaultView;
use holdfast_core::faults::Severity;

use crate::layout::cell::{Cell, Tone, sentence};

/// A card with the sentence and the remedy of each fault.
#[derive(Debug, Template)]
#[template(path = "faults.html")]
pub(crate) struct FaultCard {
    pub(crate) faults: Vec<FaultView>,
    /// Whether the servers' error messages can be expanded.
    pub(crate) shows_details: bool,
}

/// Returns the colour of a severity.
pub(crate) const fn tone(severity: Severity) -> Tone {
    match severity {
        Severity::Critical => Tone::Bad,
        Severity::Warning => Tone::Warning,
        Severity::Info => Tone::Neutral,
    }
}

impl Cell {
    fn severity(severity: Severity) -> Self {
        Self::badge(sentence(severity.as_str()), tone(severity))
    }
}
