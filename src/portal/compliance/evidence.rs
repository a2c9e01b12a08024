//! The signed evidence about a device, as a printable page and as a file.

use std::sync::Arc;

use askama::Template;
use axum::extract::{Path, Query, State};
use holdfast_client::ClientError;
use holdfast_client::evidence::DeviceEvidence;
use holdfast_core::domain::DeviceId;
use holdfast_proto::v1;

use crate::Portal;
use crate::access::person::PortalUser;
use crate::layout::cell::Cell;
use crate::layout::download;
use crate::layout::frame::Frame;
use crate::params::Params;
use crate::response::{HandlerResult, page};

#[derive(Template)]
#[template(path = "evidence.html")]
struct EvidencePage {
    frame: Frame,
    evidence: DeviceEvidence,
    /// The signed text with its signature, exactly as in the file.
    file: String,
}

/// Returns the path of the page with a device's evidence.
pub(crate) fn path(device_id: &str) -> String {
    format!("/devices/{device_id}/evidence")
}

/// Shows the evidence, or with `format=txt` returns its file. Each request is audited and signed.
pub(crate) async fn show(
    State(portal): State<Arc<Portal>>,
    person: PortalUser,
    Path(device_id): Path<String>,
    Query(params): Query<Params>,
) -> HandlerResult {
    let device: DeviceId = device_id.parse()?;
    let request = v1::GetDeviceEvidenceRequest { request_id: person.request_id(""), device_id };
    let response = portal.call(&person, request).await?;
    let evidence = DeviceEvidence::from_message(device, response)?;
    let file = evidence.to_file().map_err(|error| ClientError::BadResponse(error.to_string()))?;

    if params.get("format") == "txt" {
        let name = format!("evidence-{device}.txt");
        return Ok(download(&name, "text/plain; charset=utf-8", file.into()));
    }
    Ok(page(&EvidencePage { frame: portal.frame(&person)?, evidence, file }))
}
