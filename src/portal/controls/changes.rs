//! The wording of changes, for their approvers and for auditors.

use holdfast_core::wording::{Form, Wording};
use holdfast_proto::v1;

use crate::cluster::settings::full_label;
use crate::layout::Page;
use crate::layout::cell::{Cell, Link, Tone, sentence};
use crate::layout::table::{Row, Table};

/// Returns the renderer for pages, with the labels of the settings that have these keys.
pub(crate) fn page_wording<'a>(keys: impl IntoIterator<Item = &'a String>) -> Wording {
    let labels = keys.into_iter().filter_map(|key| Some((key.clone(), full_label(key)?)));
    Wording { form: Form::Short, names: labels.collect() }
}

/// Returns everything that the approver has to read besides the title.
pub(crate) fn lines(change: &v1::PendingChange) -> Vec<String> {
    let warnings = change.warnings.iter().map(|warning| format!("Warning: {warning}"));
    warnings.chain(details(change)).collect()
}

/// Returns the notes and the settings of a change.
fn details(change: &v1::PendingChange) -> Vec<String> {
    let wording = page_wording(change.settings.iter().map(|setting| &setting.key));
    let settings = change
        .settings
        .iter()
        .map(|setting| wording.setting(&setting.key, &setting.value, setting.proposed.as_deref()));
    change.notes.iter().cloned().chain(settings).collect()
}

/// Returns the label of the time at which a change ends without a decision.
pub(crate) const fn deadline_label(change: &v1::PendingChange) -> &'static str {
    if change.needs_approval { "Expires" } else { "Takes effect unless discarded" }
}

/// Adds a pending change to the page on which it is approved or discarded.
pub(crate) fn describe(page: &mut Page, change: &v1::PendingChange) {
    // A device chooses its name, so the approver can open the record that is meant.
    let devices = ["Show the device", "Show the other device"].into_iter().zip(&change.device_ids);
    page.heading(
        &sentence(&change.title),
        devices.map(|(label, id)| Link::new(label, format!("/devices/{id}"))),
    );

    for warning in &change.warnings {
        page.notice(Tone::Warning, warning.as_str());
    }

    page.facts([
        ("Proposed by", Cell::person(&change.proposer_name, &change.proposed_by)),
        ("Proposed", page.frame.ago(change.proposed_at_ms)),
        (deadline_label(change), page.frame.ago(change.effective_at_ms)),
    ]);

    let rows: Vec<_> =
        details(change).into_iter().map(|line| Row::new([Cell::prose(line)])).collect();
    if !rows.is_empty() {
        page.table(Table::new("Details", ["Details"], rows));
    }
}
