//! Fuzz targets for public API requests. The input is decoded as protobuf and then validated field
//! by field, as the server does. No request is executed.

use super::authorizer::is_valid;

pub(crate) use super::admin::fuzz as admin;
pub(crate) use super::cluster::fuzz as cluster;
pub(crate) use super::escrow::fuzz as escrow;
pub(crate) use super::operator::fuzz as operator;
pub(crate) use super::recovery::fuzz as recovery;

/// Fuzzes the requests of `DisclosureService` and `ChangeService`.
pub(crate) fn disclosure(bytes: &[u8]) -> bool {
    super::disclosure::fuzz(bytes) | super::change::fuzz(bytes)
}

/// Fuzzes the requests of `ComplianceService`, of the compliance policy, and of reports.
pub(crate) fn compliance(bytes: &[u8]) -> bool {
    super::compliance::fuzz(bytes)
        | super::policy::fuzz(bytes)
        | is_valid::<holdfast_proto::v1::RunReportRequest>(bytes)
}

/// Fuzzes the requests of the streaming RPCs `ListRecords`, `RunRecoveryAudit` and `CreateBackup`.
pub(crate) fn audit(bytes: &[u8]) -> bool {
    is_valid::<holdfast_proto::v1::ListRecordsRequest>(bytes)
        | is_valid::<holdfast_proto::v1::CreateBackupRequest>(bytes)
        | is_valid::<holdfast_proto::v1::RunRecoveryAuditRequest>(bytes)
}

/// Fuzzes `Enrol`, which devices call without a certificate, and the requests of
/// `CertificateService`.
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
