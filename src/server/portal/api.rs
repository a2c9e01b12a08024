//! In-process calls to the public API.

use futures::{Stream, TryStreamExt as _};
use holdfast_client::views::cell_text;
use holdfast_proto::v1;
use holdfast_proto::v1::admin_service_client::AdminServiceClient;
use holdfast_proto::v1::disclosure_service_client::DisclosureServiceClient;
use holdfast_proto::v1::recovery_service_client::RecoveryServiceClient;
use holdfast_proto::v1::report_service_client::ReportServiceClient;
use tonic::Status;
use tonic::service::Routes;

use super::Portal;
use super::person::PortalUser;
use super::response::Failure;
use crate::grpc::{CallGuard, Observed};

/// This server's public API, with the same metrics and per-caller limits as on the client port.
pub(crate) type LocalApi = Observed<CallGuard<Routes>>;

/// Maximum number of devices that one report query of the portal's search, by host name or by user,
/// returns.
const MAX_DEVICES: u32 = 20;
/// Maximum number of disclosures on a device's page, which links to the full list.
const MAX_RECENT_DISCLOSURES: usize = 5;
/// How far before a device's newest disclosure to search for others, in milliseconds.
const DISCLOSURE_WINDOW_MS: u64 = 30 * 24 * 3600 * 1000;
/// The columns of the Recovery Audit report from which a device's recent disclosures are listed.
const DISCLOSURE_COLUMNS: [&str; 5] =
    ["Device ID", "Request Date and Time", "Helpdesk User", "End User", "Ticket"];

impl Portal {
    pub(super) fn recovery(&self) -> RecoveryServiceClient<LocalApi> {
        RecoveryServiceClient::new(self.api.clone())
    }

    pub(super) fn reports(&self) -> ReportServiceClient<LocalApi> {
        ReportServiceClient::new(self.api.clone())
    }

    pub(super) fn admin(&self) -> AdminServiceClient<LocalApi> {
        AdminServiceClient::new(self.api.clone())
    }

    pub(super) fn disclosures(&self) -> DisclosureServiceClient<LocalApi> {
        DisclosureServiceClient::new(self.api.clone())
    }

    /// Runs a report as this user and returns the given columns as text, for at most `MAX_DEVICES`
    /// rows.
    pub(super) async fn devices<const N: usize>(
        &self,
        person: &PortalUser,
        filter: v1::RunReportRequest,
        column_names: [&str; N],
    ) -> Result<Vec<[String; N]>, Failure> {
        let request = v1::RunReportRequest { page_size: MAX_DEVICES, ..filter };
        let parts = self.reports().run_report(person.api_request(request)).await?.into_inner();
        cells(parts, column_names).await
    }

    /// Returns the most recent disclosures of a device's keys, newest first: time, requester, end
    /// user and ticket. Searches only the 30 days up to `until_ms`, because the audit log is long.
    pub(super) async fn disclosed(
        &self,
        person: &PortalUser,
        (device_id, host_name): (&str, &str),
        until_ms: u64,
    ) -> Result<Vec<[String; 4]>, Failure> {
        let request = v1::RunRecoveryAuditRequest {
            computer: host_name.to_owned(),
            result: v1::RecoveryResult::Successful.into(),
            key_type: v1::RecoveryKeyType::Password.into(),
            since_ms: until_ms.saturating_sub(DISCLOSURE_WINDOW_MS),
            until_ms: until_ms.saturating_add(1),
            ..Default::default()
        };
        let parts =
            self.reports().run_recovery_audit(person.api_request(request)).await?.into_inner();
        let parts = parts.map_ok(|answer| answer.part.unwrap_or_default());
        let lines = cells(parts, DISCLOSURE_COLUMNS).await?.into_iter().rev();
        let own = lines.filter(|[device, ..]| device == device_id).take(MAX_RECENT_DISCLOSURES);
        let shown = own.map(|[_, when, who, user, ticket]| {
            // A user who logs in through OIDC appears as `oidc/ISSUER#SUBJECT`.
            let who = who.rsplit('#').next().unwrap_or_default().to_owned();
            [when, who, user, ticket]
        });
        Ok(shown.collect())
    }
}

/// Collects the given columns of a report as text, one array per row.
async fn cells<const N: usize>(
    mut parts: impl Stream<Item = Result<v1::RunReportResponse, Status>> + Unpin,
    column_names: [&str; N],
) -> Result<Vec<[String; N]>, Failure> {
    let (mut indexes, mut found) = ([None; N], Vec::new());
    while let Some(part) = parts.try_next().await? {
        if !part.columns.is_empty() {
            indexes =
                column_names.map(|name| part.columns.iter().position(|column| column == name));
        }
        found.extend(part.lines.iter().map(|line| {
            indexes.map(|index| {
                index.and_then(|at| line.cells.get(at)).map(cell_text).unwrap_or_default()
            })
        }));
    }
    Ok(found)
}
