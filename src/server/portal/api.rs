//! Calls of the public API, within this process.

use futures::{Stream, TryStreamExt as _};
use holdfast_client::views::in_words;
use holdfast_proto::v1;
use holdfast_proto::v1::admin_service_client::AdminServiceClient;
use holdfast_proto::v1::disclosure_service_client::DisclosureServiceClient;
use holdfast_proto::v1::recovery_service_client::RecoveryServiceClient;
use holdfast_proto::v1::report_service_client::ReportServiceClient;
use tonic::Status;
use tonic::service::Routes;

use super::Portal;
use super::answer::Failure;
use super::person::Person;
use crate::grpc::{Guarded, Observed};

/// The public API of this server: counted, and bounded for each caller as at the client port.
pub type Local = Observed<Guarded<Routes>>;

/// Most devices that a search by name shows.
const DEVICES: u32 = 20;
/// Most disclosures on the page of a device, which links to all.
const NEWEST: usize = 5;
/// How long before a device's newest disclosure others are looked for, in milliseconds.
const MONTH_MS: u64 = 30 * 24 * 3600 * 1000;
/// Columns of the recovery audit.
const DISCLOSED: [&str; 5] =
    ["Device ID", "Request Date and Time", "Helpdesk User", "End User", "Ticket"];

impl Portal {
    pub(super) fn recovery(&self) -> RecoveryServiceClient<Local> {
        RecoveryServiceClient::new(self.api.clone())
    }

    pub(super) fn reports(&self) -> ReportServiceClient<Local> {
        ReportServiceClient::new(self.api.clone())
    }

    pub(super) fn admin(&self) -> AdminServiceClient<Local> {
        AdminServiceClient::new(self.api.clone())
    }

    pub(super) fn disclosures(&self) -> DisclosureServiceClient<Local> {
        DisclosureServiceClient::new(self.api.clone())
    }

    /// What a report says of the first devices, a line each: the cells of these columns as text.
    pub(super) async fn devices<const N: usize>(
        &self,
        person: &Person,
        filter: v1::RunReportRequest,
        wanted: [&str; N],
    ) -> Result<Vec<[String; N]>, Failure> {
        let request = v1::RunReportRequest { page_size: DEVICES, ..filter };
        let parts = self.reports().run_report(person.ask(request)).await?.into_inner();
        cells(parts, wanted).await
    }

    /// Who has got keys of a device, the newest first: when, who, for whom, and the ticket. Looks at the month that ended at this time, and
    /// nowhere else: the audit trail is long.
    pub(super) async fn disclosed(
        &self,
        person: &Person,
        (device_id, host_name): (&str, &str),
        until_ms: u64,
    ) -> Result<Vec<[String; 4]>, Failure> {
        let request = v1::RunRecoveryAuditRequest {
            computer: host_name.to_owned(),
            result: v1::RecoveryResult::Successful.into(),
            key_type: v1::RecoveryKeyType::Password.into(),
            since_ms: until_ms.saturating_sub(MONTH_MS),
            until_ms: until_ms.saturating_add(1),
            ..Default::default()
        };
        let parts = self.reports().run_recovery_audit(person.ask(request)).await?.into_inner();
        let parts = parts.map_ok(|answer| answer.part.unwrap_or_default());
        let lines = cells(parts, DISCLOSED).await?.into_iter().rev();
        let own = lines.filter(|[device, ..]| device == device_id).take(NEWEST);
        let shown = own.map(|[_, when, who, user, ticket]| {
            // Somebody who logs in is `oidc/ISSUER#SUBJECT`.
            let who = who.rsplit('#').next().unwrap_or_default().to_owned();
            [when, who, user, ticket]
        });
        Ok(shown.collect())
    }
}

/// The cells of these columns as text, a line each.
async fn cells<const N: usize>(
    mut parts: impl Stream<Item = Result<v1::RunReportResponse, Status>> + Unpin,
    wanted: [&str; N],
) -> Result<Vec<[String; N]>, Failure> {
    let (mut places, mut found) = ([None; N], Vec::new());
    while let Some(part) = parts.try_next().await? {
        if !part.columns.is_empty() {
            places = wanted.map(|name| part.columns.iter().position(|column| column == name));
        }
        found.extend(part.lines.iter().map(|line| {
            places.map(|place| {
                place.and_then(|at| line.cells.get(at)).map(in_words).unwrap_or_default()
            })
        }));
    }
    Ok(found)
}
