//! The inbox: everything that waits for a decision, with the most urgent kinds first.

pub(crate) mod recipients;

use std::sync::Arc;

use askama::Template;
use axum::extract::{Query, State};
use holdfast_auth::Operation;
use holdfast_client::views::{ApprovalState, ApprovalView};
use holdfast_proto::v1;

use super::changes;
use crate::Portal;
use crate::access::person::PortalUser;
use crate::catalogue::Action;
use crate::compliance::exemptions;
use crate::layout::cell::{Cell, Link, Tone, reason_title, sentence};
use crate::layout::frame::Frame;
use crate::layout::table::PAGE_ROWS;
use crate::params::Params;
use crate::response::{HandlerResult, page};

const PATH: &str = "/inbox";
/// Maximum number of details of a change that an administrator reads in the inbox itself.
const MAX_ITEM_LINES: usize = 12;

/// A request on the page.
#[derive(Default)]
struct Item {
    /// The English name of the kind of request.
    kind: &'static str,
    title: Cell,
    badges: Vec<Cell>,
    lines: Vec<String>,
    /// Values with their English labels.
    facts: Vec<(&'static str, Cell)>,
    actions: Vec<Link>,
    /// Whether the user can decide the request.
    is_decidable: bool,
    /// Whether the user has proposed the change.
    is_own: bool,
}

/// The requests under one heading.
struct Section {
    /// The heading in English.
    heading: &'static str,
    items: Vec<Item>,
}

#[derive(Template)]
#[template(path = "inbox.html")]
struct InboxPage {
    frame: Frame,
    sections: [Section; 3],
    /// The links to the requests that do not fit on the page.
    more: Vec<Link>,
    /// The warning about people who decide requests and get no mail.
    mail_notice: Option<String>,
}

fn key_item(approval: &ApprovalView, frame: &Frame) -> Item {
    let number = approval.approval_id;
    let path = format!("/approvals/{}", approval.approval_id);
    let is_decidable = frame.decidable.keys.contains(&number);
    let reason = format!("{} {}", frame.t(reason_title(&approval.reason)), approval.reason_text);

    let mut badges = Vec::new();
    if approval.device_lost.is_some() {
        badges.push(Cell::badge(frame.t("Marked as lost"), Tone::Bad));
    }
    if approval.state == ApprovalState::Approved {
        badges.push(frame.status(approval.state));
    }

    Item {
        kind: "Recovery key",
        title: Cell::text(format!("{} #{number}", approval.host_name)).to(&path),
        badges,
        facts: vec![
            ("Requested by", Cell::person(&approval.requester_name, &approval.requester)),
            ("End user", Cell::text(&approval.user)),
            ("Reason", Cell::text(reason)),
            ("Expires", frame.ago(approval.expires_at_ms)),
        ],
        actions: if is_decidable { vec![Link::new("Decide", path)] } else { Vec::new() },
        is_decidable,
        ..Item::default()
    }
}

fn change_item(change: &v1::PendingChange, frame: &Frame) -> Item {
    let number = change.change_id.to_string();
    let values = [("number", number.as_str())];
    let is_decidable = frame.decidable.changes.contains(&change.change_id);

    let mut lines = changes::lines(change);
    if lines.len() > MAX_ITEM_LINES && frame.may(Operation::ApproveChange) {
        // Show no details instead of only some, so that the approver cannot mistake a part of the
        // change for all of it.
        lines = vec![format!("The next page lists all {} details before you decide.", lines.len())];
    }

    let mut actions = Vec::new();
    if is_decidable {
        actions.extend(frame.action(Action::CHANGE_APPROVE, values));
    }
    actions.extend(frame.action(Action::CHANGE_CANCEL, values));

    Item {
        kind: if change.needs_approval { "Proposal" } else { "Scheduled deletion" },
        is_own: change.own,
        title: Cell::text(sentence(&change.title)),
        lines,
        facts: vec![
            ("Proposed by", Cell::person(&change.proposer_name, &change.proposed_by)),
            (changes::deadline_label(change), frame.ago(change.effective_at_ms)),
        ],
        actions,
        is_decidable,
        ..Item::default()
    }
}

fn exemption_item(exemption: &v1::Exemption, is_lost: bool, frame: &Frame) -> Item {
    let [requester, reason] = exemptions::request(exemption, frame);
    Item {
        kind: "Exemption",
        title: exemptions::subject(exemption),
        badges: if is_lost { vec![Cell::badge(frame.t("Lost"), Tone::Bad)] } else { Vec::new() },
        facts: vec![
            ("Requested by", requester),
            ("Reason", reason),
            ("Expires", frame.ago(exemption.until_ms)),
        ],
        actions: exemptions::decisions(exemption, frame, PATH),
        is_decidable: frame.may(Operation::DecideExemption),
        ..Item::default()
    }
}

/// Shows the requests that the user can decide, and then the others that the user may see.
pub(crate) async fn show(
    State(portal): State<Arc<Portal>>,
    person: PortalUser,
    Query(params): Query<Params>,
) -> HandlerResult {
    // This linearizable read comes first, so that the frame's count of open requests is current
    // too.
    let approvals = portal.open_approvals(&person).await?;
    let mut frame = portal.frame(&person)?;

    let mut more = Vec::new();
    let mut items: Vec<_> = approvals.iter().map(|approval| key_item(approval, &frame)).collect();
    if frame.may(Operation::ListChanges) {
        let changes = portal.pending_changes(&person).await?;
        items.extend(changes.iter().map(|change| change_item(change, &frame)));
    }

    if frame.may(Operation::ListExemptions) {
        // Exemption requests get at most half a page, so that a flood of them from devices cannot
        // displace all other requests.
        let request = v1::ListExemptionsRequest {
            waiting: true,
            page_size: PAGE_ROWS / 2,
            ..Default::default()
        };
        let response = portal.exemptions(&person, &mut frame, request).await?;
        if !response.exemptions.is_empty() {
            let is_lost = portal.lost_exemption_test(&person).await?;
            for exemption in &response.exemptions {
                items.push(exemption_item(exemption, is_lost(exemption), &frame));
            }
        }
        if !response.next_page_token.is_empty() {
            more.push(Link::new(frame.t("All requests for exemptions"), "/exemptions?q=waiting"));
        }
    }

    // Sort in the order of the sections: decidable requests, the user's own changes, the rest.
    items.sort_by_key(|item| (!item.is_decidable, !item.is_own));
    let requested_skip = params.number::<usize>("skip")?;
    let skip = if requested_skip < items.len() { requested_skip } else { 0 };
    let end = skip + PAGE_ROWS as usize;
    if end < items.len() {
        more.push(Link::new(frame.t("Next"), format!("{PATH}?skip={end}")));
    }

    let (decidable, rest): (_, Vec<_>) =
        items.into_iter().take(end).skip(skip).partition(|item| item.is_decidable);
    let (own, others) = rest.into_iter().partition(|item| item.is_own);
    let sections = [
        Section { heading: "For you to decide", items: decidable },
        Section { heading: "Your changes", items: own },
        Section { heading: "Other open requests", items: others },
    ];

    let mail_notice = portal.mail_notice(&person, &frame).await?;
    Ok(page(&InboxPage { frame, sections, more, mail_notice }))
}

impl InboxPage {
    fn is_empty(&self) -> bool {
        self.sections.iter().all(|section| section.items.is_empty())
    }

    fn lists_recipients(&self) -> bool {
        self.frame.may(Operation::ListCredentials)
    }
}
