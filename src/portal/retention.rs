//! The scheduled deletions: deletions of devices, erasures and shorter retention. Any
//! administrator can cancel them until they are due.

use std::sync::Arc;

use axum::extract::{Query, State};
use holdfast_proto::v1;

use super::Portal;
use super::access::person::PortalUser;
use super::api::LISTING_PAGE_SIZE;
use super::catalogue::Action;
use super::controls::changes;
use super::layout::Page;
use super::layout::cell::{Cell, Link, sentence};
use super::layout::frame::Frame;
use super::layout::table::{Row, Table};
use super::params::Params;
use super::response::{Failure, HandlerResult};

/// The path of the complete list.
pub(super) const PATH: &str = "/destruction";
/// Maximum number of rows on Home.
const MAX_HOME_ROWS: usize = 5;

/// Builds the table of the waiting changes and the scheduled deletions. The changes come first, so
/// that a long list of device deletions does not hide them.
fn build_table(
    changes: &[v1::PendingChange],
    mut deletions: Vec<v1::ScheduledDeletion>,
    frame: &Frame,
) -> Table {
    deletions.sort_by_key(|deletion| deletion.due_at_ms);
    let rows = changes
        .iter()
        .filter(|change| !change.needs_approval)
        .map(|change| change_row(change, frame))
        .chain(deletions.iter().map(|deletion| deletion_row(deletion, frame)));
    Table::new("List of scheduled deletions", ["What", "Ordered by", "Due"], rows)
        .or_else("No deletion, erasure or shorter retention is scheduled.")
}

/// Returns the row of a change that takes effect after its waiting time.
fn change_row(change: &v1::PendingChange, frame: &Frame) -> Row {
    let cancel = frame
        .action(Action::CHANGE_CANCEL, [("number", &change.change_id.to_string())])
        .map(|link| Link::new("Cancel", link.href));
    Row::new([
        Cell::lines([sentence(&change.title)].into_iter().chain(changes::lines(change))),
        Cell::person(&change.proposer_name, &change.proposed_by),
        frame.ago(change.effective_at_ms),
    ])
    .action(cancel)
}

/// Returns the row of a device whose deletion is scheduled.
fn deletion_row(deletion: &v1::ScheduledDeletion, frame: &Frame) -> Row {
    let authors: Vec<_> = deletion.administrators.iter().map(|admin| frame.name(admin)).collect();
    let cancel = frame
        .action(Action::DELETION_CANCEL, [("device", &deletion.device_id)])
        .map(|link| Link::new("Cancel", link.href));
    let title = format!("Delete the device {} and its keys", deletion.host_name);
    Row::new([
        Cell::device(&title, &deletion.device_id),
        Cell::text(authors.join(", ")),
        frame.ago(deletion.due_at_ms),
    ])
    .action(cancel)
}

/// Returns the administrators who ordered the deletions, each with the time of the order.
fn authors(deletions: &[v1::ScheduledDeletion]) -> impl Iterator<Item = (&String, u64)> {
    deletions.iter().flat_map(|deletion| {
        deletion.administrators.iter().map(|admin| (admin, deletion.scheduled_at_ms))
    })
}

impl Portal {
    /// Returns the beginning of the list for Home, or `None` if nothing waits.
    pub(super) async fn destruction_summary(
        &self,
        person: &PortalUser,
        frame: &Frame,
    ) -> Result<Option<Table>, Failure> {
        let request =
            v1::ListDeletionsRequest { page_size: LISTING_PAGE_SIZE, ..Default::default() };
        let response = self.call(person, request).await?;
        let mut frame = frame.clone();
        self.add_names(&mut frame, authors(&response.deletions))?;

        let changes = self.pending_changes(person).await?;
        let mut table = build_table(&changes, response.deletions, &frame);
        let count = table.rows.len();
        if count > MAX_HOME_ROWS {
            let more = if response.next_page_token.is_empty() { "" } else { " and more" };
            table.rows.truncate(MAX_HOME_ROWS);
            table.links.push(Link::new(format!("Show all {count}{more}"), PATH));
        }

        Ok((count > 0).then_some(table))
    }
}

/// Shows the complete list.
pub(super) async fn show(
    State(portal): State<Arc<Portal>>,
    person: PortalUser,
    Query(params): Query<Params>,
) -> HandlerResult {
    let changes = portal.pending_changes(&person).await?;
    let deletions = portal.deletions(&person).await?;
    let mut frame = portal.frame(&person)?;
    portal.add_names(&mut frame, authors(&deletions))?;

    let table = build_table(&changes, deletions, &frame);
    let intro =
        "Any administrator can cancel these until they are due. Then they cannot be undone.";
    Page::new(frame, "Scheduled deletions", intro).list(table, &params)
}
