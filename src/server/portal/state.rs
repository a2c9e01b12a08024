//! Read-only pages: a device's history, the cluster, access rights, and the policies.

use std::sync::Arc;

use askama::Template;
use axum::extract::{Path, State};
use holdfast_client::console::Exit;
use holdfast_client::views::{
    DeletionView, DenialsView, DeviceView, GrantsView, KeyView, LinksView, StatusView,
};
use holdfast_proto::v1;
use holdfast_proto::v1::cluster_service_client::ClusterServiceClient;
use holdfast_proto::v1::policy_service_client::PolicyServiceClient;
use serde::Serialize;

use super::Portal;
use super::frame::Frame;
use super::person::PortalUser;
use super::response::{HandlerResult, show};

#[derive(Template, Serialize)]
#[template(path = "device.html")]
struct DevicePage {
    #[serde(skip)]
    frame: Frame,
    device: DeviceView,
    /// How the device is linked to other devices.
    links: LinksView,
    deletion: Option<DeletionView>,
    /// All keys that the device has ever had, grouped by volume, newest first.
    keys: Vec<KeyView>,
    /// The most recent disclosures of the device's keys: time, requester, end user and ticket.
    /// Empty unless the user may read the audit log.
    #[serde(skip)]
    disclosed: Vec<[String; 4]>,
}

#[derive(Template, Serialize)]
#[template(path = "cluster.html")]
struct ClusterPage {
    #[serde(skip)]
    frame: Frame,
    #[serde(flatten)]
    status: StatusView,
    /// Description of the cluster's problems that need attention; empty if there are none.
    #[serde(skip)]
    care: String,
}

#[derive(Template, Serialize)]
#[template(path = "access.html")]
struct AccessPage {
    #[serde(skip)]
    frame: Frame,
    #[serde(flatten)]
    granted: GrantsView,
    #[serde(flatten)]
    denied: DenialsView,
}

#[derive(Template, Serialize)]
#[template(path = "policies.html")]
struct PoliciesPage {
    #[serde(skip)]
    frame: Frame,
    /// The compliance policy in force (TOML); empty if none was set.
    compliance_policy: String,
    version: u64,
    /// The disclosure quotas: per requester and hour, per requester and day, and cluster-wide per
    /// hour.
    disclosures: [u32; 3],
    dual_control_groups: Vec<String>,
}

pub(super) async fn device(
    State(portal): State<Arc<Portal>>,
    person: PortalUser,
    Path(device_id): Path<String>,
) -> HandlerResult {
    let request = v1::GetDeviceRequest { device_id: device_id.clone(), stale: false };
    let found = portal.admin().get_device(person.api_request(request)).await?.into_inner();
    let (mut keys, mut page_token) = (Vec::new(), String::new());
    loop {
        let request =
            v1::ListKeysRequest { device_id: device_id.clone(), page_token, ..Default::default() };
        let page = portal.recovery().list_keys(person.api_request(request)).await?.into_inner();
        keys.extend(page.keys.into_iter().map(KeyView::from));
        page_token = page.next_page_token;
        if page_token.is_empty() {
            break;
        }
    }
    let device = DeviceView::from(found.device.unwrap_or_default());
    let links = LinksView::from(found.links.unwrap_or_default());
    let frame = portal.frame(&person)?;
    let mut disclosed = Vec::new();
    let newest = keys.iter().map(|key| key.disclosed_at_ms).max().unwrap_or_default();
    if frame.reads_audit && !person.json && newest > 0 {
        let which = (device.device_id.as_str(), device.host_name.as_str());
        disclosed = portal.disclosed(&person, which, newest).await?;
    }
    Ok(show(
        &person,
        &DevicePage {
            frame,
            device,
            links,
            deletion: found.deletion.map(Into::into),
            keys,
            disclosed,
        },
    ))
}

pub(super) async fn cluster(
    State(portal): State<Arc<Portal>>,
    person: PortalUser,
) -> HandlerResult {
    let mut clusters = ClusterServiceClient::new(portal.api.clone());
    let request = v1::GetStatusRequest { all_members: true };
    let status =
        StatusView::from(clusters.get_status(person.api_request(request)).await?.into_inner());
    let care = match status.exit() {
        Exit::Unavailable => status.leaderless(),
        Exit::Failed => status.diverged(),
        _ => status.problems(),
    };
    Ok(show(&person, &ClusterPage { frame: portal.frame(&person)?, status, care }))
}

pub(super) async fn access(State(portal): State<Arc<Portal>>, person: PortalUser) -> HandlerResult {
    let (mut grants, mut denials, mut admin) = (Vec::new(), Vec::new(), portal.admin());
    let mut page_token = String::new();
    loop {
        let request = v1::ListGrantsRequest { page_size: 0, page_token };
        let page = admin.list_grants(person.api_request(request)).await?.into_inner();
        grants.extend(page.grants);
        page_token = page.next_page_token;
        if page_token.is_empty() {
            break;
        }
    }
    loop {
        let request = v1::ListDenialsRequest { page_size: 0, page_token };
        let page = admin.list_denials(person.api_request(request)).await?.into_inner();
        denials.extend(page.denials);
        page_token = page.next_page_token;
        if page_token.is_empty() {
            break;
        }
    }
    let (granted, denied) = (GrantsView::from(grants), DenialsView::from(denials));
    Ok(show(&person, &AccessPage { frame: portal.frame(&person)?, granted, denied }))
}

pub(super) async fn policies(
    State(portal): State<Arc<Portal>>,
    person: PortalUser,
) -> HandlerResult {
    let mut compliance = PolicyServiceClient::new(portal.api.clone());
    let request = v1::ListCompliancePoliciesRequest { page_size: 1, ..Default::default() };
    let found =
        compliance.list_compliance_policies(person.api_request(request)).await?.into_inner();
    let newest = found.policies.into_iter().next().unwrap_or_default();
    let request = person.api_request(v1::GetDisclosureStatusRequest {});
    let status = portal.disclosures().get_disclosure_status(request).await?.into_inner();
    let bounds = status.policy.unwrap_or_default();
    Ok(show(
        &person,
        &PoliciesPage {
            frame: portal.frame(&person)?,
            compliance_policy: newest.policy,
            version: newest.version,
            disclosures: [
                bounds.requester_per_hour,
                bounds.requester_per_day,
                bounds.cluster_per_hour,
            ],
            dual_control_groups: bounds.dual_control_groups,
        },
    ))
}
