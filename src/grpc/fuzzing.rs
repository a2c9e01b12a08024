//! Requests of the public API: read as protobuf and then as the server does, field by field. Nothing is served.

use super::gate::is_valid;

pub(crate) use super::admin::fuzz as admin;
pub(crate) use super::cluster::fuzz as cluster;
pub(crate) use super::escrow::fuzz as escrow;
pub(crate) use super::operator::fuzz as operator;
pub(crate) use super::recovery::fuzz as recovery;

/// `DisclosureService` and `ChangeService`.
pub(crate) fn disclosure(bytes: &[u8]) -> bool {
    super::disclosure::fuzz(bytes) | super::change::fuzz(bytes)
}

/// `ComplianceService`, the policy that it is about, and reports.
pub(crate) fn compliance(bytes: &[u8]) -> bool {
    super::compliance::fuzz(bytes)
        | super::policy::fuzz(bytes)
        | is_valid::<holdfast_proto::v1::RunReportRequest>(bytes)
}

/// `ListRecords`, `RunRecoveryAudit` and `CreateBackup`, whose answers are streams.
pub(crate) fn audit(bytes: &[u8]) -> bool {
    is_valid::<holdfast_proto::v1::ListRecordsRequest>(bytes)
        | is_valid::<holdfast_proto::v1::CreateBackupRequest>(bytes)
        | is_valid::<holdfast_proto::v1::RunRecoveryAuditRequest>(bytes)
}

/// `Enrol` of a device that is nobody yet, and `CertificateService`.
pub(crate) fn enrolment(bytes: &[u8]) -> bool {
    is_valid::<holdfast_proto::v1::EnrolRequest>(bytes) | super::enrolment::fuzz(bytes)
}

#[cfg(test)]
pub(crate) fn seeds() -> Vec<crate::fuzzing::Seed> {
    super::tests::fuzzing_seeds()
}
