//! The health of the cluster.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use holdfast_client::console::Exit;
use serde::Serialize;
use utoipa::ToSchema;

use crate::Portal;
use crate::access::person::PortalUser;
use crate::problem::Problem;
use crate::response::Failure;

/// The health of the cluster, as the responding server sees it.
#[derive(Serialize, ToSchema)]
pub(super) struct Health {
    /// Whether no fault needs attention.
    healthy: bool,
    /// Whether the responding server can disclose keys.
    can_disclose: bool,
    /// The faults, with the most urgent one first.
    faults: Vec<Fault>,
}

/// Something that is wrong with the cluster.
#[derive(Serialize, ToSchema)]
struct Fault {
    /// The name under which the manual lists the fault, such as `backup_location`.
    kind: String,
    /// `critical`, `warning` or `info`.
    severity: &'static str,
    /// The affected servers.
    node_ids: Vec<u64>,
    summary: String,
    remedy: String,
}

/// Get the health of the cluster
///
/// Returns the faults that `holdfast cluster status` shows, also without a majority of the servers.
#[utoipa::path(get, path = "/api/v1/health", tag = "health", responses(
    (status = 200, description = "The health, also if it is bad.", body = Health),
    (status = "default", description = "An error.", body = Problem, content_type = "application/problem+json"),
))]
pub(super) async fn get_health(
    State(portal): State<Arc<Portal>>,
    person: PortalUser,
) -> Result<Json<Health>, Failure> {
    let (_, status) = portal.cluster_status(&person).await?;
    let can_disclose = portal.backend.check_can_disclose().await.is_ok();
    let healthy = can_disclose && status.exit() == Exit::Ok;

    let faults = status
        .faults
        .into_iter()
        .map(|fault| Fault {
            kind: fault.kind,
            severity: fault.severity.as_str(),
            node_ids: fault.node_ids,
            summary: fault.summary,
            remedy: fault.remedy,
        })
        .collect();
    Ok(Json(Health { healthy, can_disclose, faults }))
}
