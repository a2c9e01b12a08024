//! Requests of the public API: read as protobuf and then as the server does, field by field. Nothing is served.

use super::gate::is_valid;

pub(crate) use super::admin::fuzz as admin;
pub use super::cluster::fuzz as cluster;
pub use super::escrow::fuzz as escrow;
pub use super::operator::fuzz as operator;
pub use super::recovery::fuzz as recovery;

/// `DisclosureService` and `ChangeService`.
pub(crate) fn disclosure(bytes: &[u8]) -> bool {
    super::disclosure::fuzz(bytes) | super::change::fuzz(bytes)
}

/// `ComplianceService`, the policy that it is about, and reports.
pub fn compliance(bytes: &[u8]) -> bool {
    super::compliance::fuzz(bytes)
        | super::policy::fuzz(bytes)
        | is_valid::<holdfast_proto::v1::RunReportRequest>(bytes)
}

/// `ListRecords`, `RunRecoveryAudit` and `CreateBackup`, whose answers are streams.
pub fn audit(bytes: &[u8]) -> bool {
    is_valid::<holdfast_proto::v1::ListRecordsRequest>(bytes)
        | is_valid::<holdfast_proto::v1::CreateBackupRequest>(bytes)
        | is_valid::<holdfast_proto::v1::RunRecoveryAuditRequest>(bytes)
}

/// `Enrol` of a device that is nobody yet, and `CertificateService`.
pub(crate) fn enrolment(bytes: &[u8]) -> bool {
    is_valid::<holdfast_proto::v1::EnrolRequest>(bytes) | super::enrolment::fuzz(bytes)
}

#[cfg(test)]
pub(crate) fn seeds() -> Vec<holdfast_core::fuzzing::Seed> {
    super::tests::fuzzing_seeds()
}

holdfast_core::fuzz_targets! {
    rpc_escrow => escrow,
    rpc_compliance => compliance,
    rpc_recovery => recovery,
    rpc_disclosure => disclosure,
    rpc_audit => audit,
    rpc_admin => admin,
    rpc_cluster => cluster,
    rpc_enrolment => enrolment,
    rpc_operator => operator,
}
