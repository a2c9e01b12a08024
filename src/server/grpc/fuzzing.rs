//! Fuzz targets for public API requests. The input is decoded as protobuf and then validated field
//! by field, as the server does. No request is executed.

use super::authorizer::is_valid;

pub(crate) use super::cluster::fuzz as cluster;
pub(crate) use super::escrow::fuzz as escrow;
pub(crate) use super::keyring::root_key::fuzz as root_key;
pub(crate) use super::recovery::fuzz as recovery;

/// Fuzzes the requests of `AdminService`, `DeviceService` and `SettingsService`.
pub(crate) fn admin(bytes: &[u8]) -> bool {
    // The functions in this module use `|` instead of `||`, so that every decoder sees the input.
    super::access::admin::fuzz(bytes)
        | super::cluster::restore::fuzz(bytes)
        | super::access::people::fuzz(bytes)
        | super::devices::fuzz(bytes)
        | super::cluster::settings::fuzz(bytes)
        | super::access::login::fuzz(bytes)
}

/// Fuzzes the requests of `DisclosureControlService`, `ChangeService` and `ErasureService`.
pub(crate) fn disclosure(bytes: &[u8]) -> bool {
    super::controls::fuzz(bytes)
        | super::controls::change::fuzz(bytes)
        | super::retention::erasure::fuzz(bytes)
}

/// Fuzzes the requests of `ComplianceService`, of the compliance policy, of reports and of
/// bindings.
pub(crate) fn compliance(bytes: &[u8]) -> bool {
    super::compliance::fuzz(bytes)
        | super::compliance::policy::fuzz(bytes)
        | super::network_unlock::fuzz(bytes)
        | super::compliance::report::fuzz(bytes)
}

/// Fuzzes the requests of `AuditService`, `BackupService` and `ReportService`.
pub(crate) fn audit(bytes: &[u8]) -> bool {
    super::audit::fuzz(bytes)
        | super::cluster::backup::fuzz(bytes)
        | super::compliance::report::fuzz(bytes)
}

/// Fuzzes the requests of `EnrolmentService`, which devices call without a valid certificate, and
/// those of `CertificateService`.
pub(crate) fn enrolment(bytes: &[u8]) -> bool {
    is_valid::<holdfast_proto::v1::EnrolRequest>(bytes)
        | is_valid::<holdfast_proto::v1::RenewExpiredCertificateRequest>(bytes)
        | super::enrolment::fuzz(bytes)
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
    rpc_root_key => root_key,
}
