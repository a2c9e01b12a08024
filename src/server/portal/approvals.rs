//! Where a second person is wanted: asking, waiting, and deciding.

use std::sync::Arc;

use askama::Template;
use axum::Json;
use axum::extract::{Path, State};
use axum::response::{IntoResponse as _, Redirect};
use holdfast_client::views::{ApprovalView, ApprovalsView, key_of_path};
use holdfast_core::domain::ApprovalId;
use holdfast_proto::v1;
use http::StatusCode;
use serde::{Deserialize, Serialize};

use super::Portal;
use super::answer::{Answer, Failure, show};
use super::disclose::Asked;
use super::frame::Frame;
use super::person::{Person, Sent};
use crate::grpc::approvals_from;

#[derive(Template, Serialize)]
#[template(path = "approvals.html")]
struct ApprovalsPage {
    #[serde(skip)]
    frame: Frame,
    #[serde(flatten)]
    found: ApprovalsView,
}

#[derive(Template, Serialize)]
#[template(path = "approval.html")]
struct ApprovalPage {
    #[serde(skip)]
    frame: Frame,
    #[serde(flatten)]
    approval: ApprovalView,
    /// Whether whoever looks at it has asked for it.
    #[serde(skip)]
    own: bool,
    /// What the key is asked for with, once it is granted.
    #[serde(skip)]
    asked: Asked,
}

#[derive(Serialize)]
struct Requested {
    approval_id: u64,
    expires_at_ms: u64,
}

pub(super) async fn request(
    State(portal): State<Arc<Portal>>,
    person: Person,
    Path(id): Path<String>,
    Sent(asked): Sent<Asked>,
) -> Answer {
    let (id, version) = key_of_path(&id);
    let request = v1::RequestApprovalRequest {
        request_id: person.request_id(&asked.request_id),
        protector_id: id.to_owned(),
        version,
        reason: Some(asked.reason()),
        user: asked.user()?,
        ticket: asked.ticket,
    };
    let made = portal.disclosures().request_approval(person.ask(request)).await?.into_inner();
    let v1::RequestApprovalResponse { approval_id, expires_at_ms, .. } = made;
    Ok(if person.json {
        Json(Requested { approval_id, expires_at_ms }).into_response()
    } else {
        Redirect::to(&format!("/approvals/{approval_id}")).into_response()
    })
}

pub(super) async fn list(State(portal): State<Arc<Portal>>, person: Person) -> Answer {
    let now = portal.context.now().as_millis();
    let (mut approvals, mut page_token) = (Vec::new(), String::new());
    loop {
        let request = v1::ListApprovalsRequest { page_size: 0, page_token };
        let found = portal.disclosures().list_approvals(person.ask(request)).await?.into_inner();
        let found_now = found.approvals.into_iter().map(|one| ApprovalView::new(one, now));
        approvals.extend(found_now.filter(ApprovalView::open));
        page_token = found.next_page_token;
        if page_token.is_empty() {
            break;
        }
    }
    let (frame, found) = (portal.frame(&person)?, ApprovalsView { approvals });
    Ok(show(&person, &ApprovalsPage { frame, found }))
}

pub(super) async fn one(
    State(portal): State<Arc<Portal>>,
    person: Person,
    Path(number): Path<String>,
) -> Answer {
    let wanted: ApprovalId = number.parse()?;
    let request = v1::ListApprovalsRequest { page_size: 1, page_token: approvals_from(wanted) };
    let found = portal.disclosures().list_approvals(person.ask(request)).await?.into_inner();
    let found = found.approvals.into_iter().find(|found| found.approval_id == wanted.get());
    let unknown = || {
        let message =
            format!("There is no request for approval {wanted}, or none that you may see.");
        Failure::new(StatusCode::NOT_FOUND, "UNKNOWN_APPROVAL", message)
    };
    let found = found.ok_or_else(unknown)?;
    let own = found.requester == person.caller.actor().to_string();
    let approval = ApprovalView::new(found, portal.context.now().as_millis());
    let asked = Asked::by(&approval);
    Ok(show(&person, &ApprovalPage { frame: portal.frame(&person)?, approval, own, asked }))
}

/// What somebody decides.
#[derive(Deserialize)]
pub(super) struct Decision {
    /// Makes a retry of the same form one decision.
    #[serde(default)]
    request_id: String,
    /// `grant` or `deny`.
    decision: String,
    /// Why.
    #[serde(default)]
    reason: String,
}

pub(super) async fn decide(
    State(portal): State<Arc<Portal>>,
    person: Person,
    Path(number): Path<String>,
    Sent(decision): Sent<Decision>,
) -> Answer {
    let approve = match decision.decision.as_str() {
        "grant" => true,
        "deny" => false,
        _ => {
            let message = "decision: must be grant or deny";
            return Err(Failure::new(StatusCode::BAD_REQUEST, "INVALID_FIELD", message));
        }
    };
    let number: ApprovalId = number.parse()?;
    let request = v1::DecideApprovalRequest {
        request_id: person.request_id(&decision.request_id),
        approval_id: number.get(),
        approve,
        reason: decision.reason,
    };
    let decided = portal.disclosures().decide_approval(person.ask(request)).await?.into_inner();
    Ok(if person.json {
        let (approval_id, expires_at_ms) = (number.get(), decided.expires_at_ms);
        Json(Requested { approval_id, expires_at_ms }).into_response()
    } else {
        Redirect::to("/approvals").into_response()
    })
}
