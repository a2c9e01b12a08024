//! The requests and the status of `holdfast key sync`.

use holdfast_core::domain::{FieldError, Text, Timestamp};
use holdfast_proto::{mirror, v1};
use holdfast_state::{CommandBody, ComputerCounts, SyncOutcome, SyncReport, SyncStatus};

use crate::grpc::authorizer::{ChangeRequest, parser};
use crate::grpc::{decode, encode};

parser!(v1::ReportSyncRequest, ChangeRequest, |request| {
    let id = decode::request_id(&request.request_id)?;
    let report = decode::required("report", request.report)?;
    let outcome = mirror!(report.outcome(), v1::SyncOutcome => SyncOutcome)
        .ok_or_else(|| FieldError::new("report.outcome", "is missing or unknown"))?;

    let report = SyncReport {
        source: decode_source("report.source", report.source)?,
        outcome,
        problem: Text::free("report.problem", report.problem)?,
        keys: report.keys,
        refused: report.refused,
        certificate_not_after: Timestamp::from_millis(report.certificate_not_after_ms),
        computers: report.computers.map(|counts| ComputerCounts {
            with_key: counts.with_key,
            without_key: counts.without_key,
        }),
    };
    Ok((id, CommandBody::ReportSync(report)))
});

parser!(v1::ForgetSyncRequest, ChangeRequest, |request| {
    let id = decode::request_id(&request.request_id)?;
    Ok((id, CommandBody::ForgetSync(decode_source("source", request.source)?)))
});

/// Parses the name of a source. Only a few characters are allowed, because the name becomes a
/// metric label, which is written unescaped.
fn decode_source(field: &'static str, text: String) -> Result<Text, FieldError> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_:".contains(&byte));
    if text.is_empty() || !is_plain {
        return Err(FieldError::new(field, "must be a host name or a tenant, without ldaps://"));
    }

    Text::name(field, text)
}

pub(in crate::grpc) fn encode_status(status: &SyncStatus, now: Timestamp) -> v1::SyncStatus {
    let report = &status.report;
    let outcome = mirror!(report.outcome, SyncOutcome => v1::SyncOutcome);

    v1::SyncStatus {
        service: status.service.to_string(),
        report: Some(v1::SyncReport {
            source: report.source.to_string(),
            outcome: outcome.into(),
            problem: report.problem.to_string(),
            keys: report.keys,
            refused: report.refused,
            certificate_not_after_ms: report.certificate_not_after.as_millis(),
            computers: status.computers(now).map(|counts| v1::ComputerCounts {
                with_key: counts.with_key,
                without_key: counts.without_key,
            }),
        }),
        succeeded_at_ms: encode::millis(status.succeeded_at),
        overdue: status.is_overdue(now),
    }
}
