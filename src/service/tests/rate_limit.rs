//! Tests of the rate limits on what one device or token may store, and on the work of a device.

use std::time::Duration;

use futures::FutureExt as _;
use holdfast_auth::Operation;
use holdfast_core::crypto::testing::{DEVICE, operator};
use holdfast_core::domain::limits::DEFAULT_RECORDS_PER_DEVICE;
use holdfast_core::domain::{Actor, DeviceId, EncryptionState, KeyVersion, ProtectorId, RequestId};
use holdfast_state::testing::compliance;
use holdfast_state::{CommandBody, Escrow, Rejection, ReportCompliance};
use tokio::time::Instant;

use crate::testing::*;
use crate::{ServiceError, SignedReceipt};

/// Returns the key and request id for a device that has already escrowed `after` keys.
fn id_after(device: DeviceId, after: u64) -> [u8; 16] {
    let mut id = *device.as_bytes();
    id[..8].copy_from_slice(&after.to_be_bytes());
    id
}

/// Escrows the next key of the device's volume, following `after` earlier keys.
async fn escrow(
    bench: &Bench,
    device: DeviceId,
    after: u64,
) -> Result<SignedReceipt, ServiceError> {
    let permit = bench.permit(&caller(Actor::Agent(device)), Operation::EscrowRecoveryKey).unwrap();
    let id = id_after(device, after);
    let escrow = Escrow {
        device,
        protector: ProtectorId::from_bytes(id),
        expected_version: KeyVersion::new(after.try_into().unwrap()),
        ..bench.sealed(b"a sealed key")
    };
    bench.escrow.escrow(&permit, RequestId::from_bytes(id), escrow).await
}

async fn report(bench: &Bench, id: RequestId) -> Result<(), ServiceError> {
    let permit = bench.permit(&agent(), Operation::ReportCompliance).unwrap();
    bench.context.report(&permit, id, empty_report()).await.map(drop)
}

#[tokio::test]
async fn excess_escrows_are_rate_limited_per_device_and_counted() {
    let bench = Bench::ready().await;
    for after in 0..DEFAULT_RECORDS_PER_DEVICE {
        if let Some(last) = after.checked_sub(1) {
            // A retry after a lost response is not charged as a record.
            escrow(&bench, DEVICE, last).await.unwrap();
        }
        escrow(&bench, DEVICE, after).await.unwrap();
    }

    let before = bench.staged().proposed.lock().len();
    for _ in 0..3 {
        let error = escrow(&bench, DEVICE, DEFAULT_RECORDS_PER_DEVICE).await.unwrap_err();
        let ServiceError::TooManyRecords { wait } = error else { panic!("{error:?}") };
        assert!(wait.as_secs() <= 24 * 3600 / DEFAULT_RECORDS_PER_DEVICE, "{wait:?}");
    }
    assert_eq!(bench.staged().proposed.lock().len(), before);

    escrow(&bench, other_device(), 0).await.unwrap();

    bench.context.flush_refusals().await.unwrap();
    let CommandBody::Refusals(counts) = bench.last_proposal() else { panic!() };
    let actual = (counts[0].action.as_str(), counts[0].reason.as_str(), counts[0].count);
    assert_eq!(counts[0].actor, Actor::Agent(DEVICE));
    assert_eq!(actual, ("EscrowRecoveryKey", "TOO_MANY_RECORDS", 3));
}

#[tokio::test]
async fn only_rejected_reports_are_charged_as_records() {
    let bench = Bench::ready().await;

    for _ in 1..DEFAULT_RECORDS_PER_DEVICE {
        report(&bench, request(50)).await.unwrap();
        *bench.staged().log.lock() = Log::NoLeader;
        let error = report(&bench, request(50)).await.unwrap_err();
        assert!(matches!(error, ServiceError::Raft(_)), "{error:?}");
        *bench.staged().log.lock() = Log::Commits;
    }

    escrow(&bench, DEVICE, 0).await.unwrap();
    // Each report reuses another request's id, so its rejection is audited.
    for _ in 1..DEFAULT_RECORDS_PER_DEVICE {
        let error = report(&bench, RequestId::from_bytes(id_after(DEVICE, 0))).await.unwrap_err();
        assert!(matches!(error, ServiceError::Rejected(Rejection::RequestIdReused)), "{error:?}");
    }

    let error = report(&bench, request(50)).await.unwrap_err();
    assert!(matches!(error, ServiceError::TooManyRecords { .. }), "{error:?}");
}

#[tokio::test]
async fn cancelled_and_timed_out_calls_are_still_charged() {
    let bench = Bench::ready().await;
    tokio::time::pause();
    *bench.staged().log.lock() = Log::Stalls;

    let call = async |n| {
        if n % 2 == 0 {
            let error = report(&bench, request(50)).await.unwrap_err();
            assert!(matches!(error, ServiceError::Raft(_)), "{error:?}");
        } else {
            let cancel_after = Duration::from_millis(1);
            tokio::time::timeout(cancel_after, report(&bench, request(50))).await.unwrap_err();
        }
    };

    // One after the other, the timeouts would take so long that the budget refills.
    futures::future::join_all((0..DEFAULT_RECORDS_PER_DEVICE).map(call)).await;
    let error = report(&bench, request(50)).await.unwrap_err();
    assert!(matches!(error, ServiceError::TooManyRecords { .. }), "{error:?}");
}

#[tokio::test]
async fn report_flood_cannot_evict_other_requests_from_deduplication() {
    let bench = Bench::ready().await;
    tokio::time::pause();
    for n in 0..DEFAULT_RECORDS_PER_DEVICE {
        report(&bench, RequestId::from_bytes(id_after(other_device(), n))).await.unwrap();
    }

    let before = bench.staged().proposed.lock().len();
    let error = report(&bench, request(50)).await.unwrap_err();
    let ServiceError::TooManyRecords { wait } = error else { panic!("{error:?}") };
    assert_eq!(bench.staged().proposed.lock().len(), before);

    // The device's keys are still accepted, and so is its next report after the wait.
    escrow(&bench, DEVICE, 0).await.unwrap();
    assert!(wait < Duration::from_secs(30), "{wait:?}");
    tokio::time::advance(wait).await;
    report(&bench, request(50)).await.unwrap();
}

#[tokio::test]
async fn repeated_escrows_cannot_evict_other_requests_from_deduplication() {
    let bench = Bench::ready().await;
    tokio::time::pause();
    escrow(&bench, DEVICE, 0).await.unwrap();

    let permit = bench.permit(&agent(), Operation::EscrowRecoveryKey).unwrap();
    let again = async |n| {
        let id = id_after(DEVICE, 0);
        let escrow =
            Escrow { protector: ProtectorId::from_bytes(id), ..bench.sealed(b"a sealed key") };
        let request = RequestId::from_bytes(id_after(other_device(), n));
        bench.escrow.escrow(&permit, request, escrow).await
    };

    // Repeats use up the report budget first, and then the record budget.
    for n in 1..2 * DEFAULT_RECORDS_PER_DEVICE {
        again(n).await.unwrap();
    }

    let error = again(2 * DEFAULT_RECORDS_PER_DEVICE).await.unwrap_err();
    assert!(matches!(error, ServiceError::TooManyRecords { .. }), "{error:?}");
}

#[tokio::test]
async fn audit_records_of_refusals_are_rate_limited_per_caller() {
    let bench = Bench::ready().await;
    let refused = [
        Operation::FindKeys,
        Operation::ListGrants,
        Operation::ListRecords,
        Operation::SealCluster,
    ];
    let nobody = caller(operator("zoe"));

    let mut records = 0;
    for _ in 0..DEFAULT_RECORDS_PER_DEVICE {
        for refused_caller in [&agent(), &nobody] {
            for action in refused {
                bench.permit(refused_caller, action).unwrap_err();
            }
        }

        bench.context.flush_refusals().await.unwrap();
        let CommandBody::Refusals(counts) = bench.last_proposal() else { panic!() };
        assert_eq!(counts.iter().map(|count| count.count).sum::<u64>(), 8, "each is counted");
        records += u64::try_from(counts.len()).unwrap();
    }

    // Per caller: the records that its budget allows, plus in each batch one uncharged record and
    // one for all merged refusals.
    assert!(records <= 2 * (DEFAULT_RECORDS_PER_DEVICE * 3), "{records}");
}

/// Reports one of four sets of 64 volumes, with `key_ids` key ids on each volume.
async fn report_volumes(
    bench: &Bench,
    device: DeviceId,
    set: u8,
    key_ids: u8,
) -> Result<(), ServiceError> {
    let volumes = (0..64).map(|number| {
        let mut volume = compliance(set * 64 + number, EncryptionState::Encrypted);
        volume.recovery_keys =
            (0..key_ids).map(|_| ProtectorId::new(uuid::Uuid::new_v4())).collect();
        volume
    });
    let report = ReportCompliance { device, volumes: volumes.collect(), ..empty_report() };

    let permit = bench.permit(&caller(Actor::Agent(device)), Operation::ReportCompliance).unwrap();
    bench.context.report(&permit, crate::context::new_request_id(), report).await.map(drop)
}

#[tokio::test]
async fn each_audit_record_of_sequential_or_concurrent_reports_is_charged() {
    let bench = Bench::ready().await;
    for set in 0..4 {
        let owner = DeviceId::new(uuid::Uuid::new_v4());
        report_volumes(&bench, owner, set, 0).await.unwrap();
    }
    let audited = || bench.context.state_meta().unwrap().audit.sequence;

    // Each volume begins an inheritance. The fourth report exceeds the budget by 56 records.
    let before = audited();
    for set in 0..4 {
        report_volumes(&bench, DEVICE, set, 0).await.unwrap();
    }
    assert_eq!(audited() - before, 256);

    let error = report(&bench, request(50)).await.unwrap_err();
    let ServiceError::TooManyRecords { wait } = error else { panic!("{error:?}") };
    assert_eq!(wait.as_secs() / (24 * 3600 / DEFAULT_RECORDS_PER_DEVICE), 56);

    // The budget for the device's keys is separate.
    escrow(&bench, DEVICE, 0).await.unwrap();

    let reports = (0..8).map(|number| report_volumes(&bench, other_device(), number % 4, 0));
    let results = futures::future::join_all(reports).await;
    assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 4);
}

#[tokio::test]
async fn timeouts_do_not_use_up_the_records_of_a_file_server() {
    let bench = Bench::ready().await;
    tokio::time::pause();
    *bench.staged().log.lock() = Log::Stalls;

    for _ in 0..10 {
        let error = report_volumes(&bench, DEVICE, 0, 1).await.unwrap_err();
        assert!(matches!(error, ServiceError::Raft(_)), "{error:?}");
    }
}

#[tokio::test]
async fn flood_is_delayed_and_then_refused_and_audited() {
    let bench = Bench::ready().await;
    tokio::time::pause();

    // Each call counts as 32 KiB, which is the work of one second.
    let call = |device| bench.context.throttle_device(device, None, 30 * 1024).now_or_never();
    for _ in 0..8 {
        call(DEVICE).unwrap().unwrap();
    }

    for _ in 0..3 {
        assert!(call(DEVICE).is_none(), "the call waits");
    }

    assert!(matches!(call(DEVICE), Some(Err(ServiceError::TooManyRecords { .. }))));
    call(other_device()).unwrap().unwrap();

    tokio::time::resume();
    bench.context.flush_refusals().await.unwrap();
    let CommandBody::Refusals(counts) = bench.last_proposal() else { panic!() };
    assert_eq!(counts[0].actor, Actor::Agent(DEVICE));
    assert_eq!(bench.context.records_refused(), 1);
}

#[tokio::test]
async fn sequential_small_calls_on_a_large_record_are_slowed_down_and_never_refused() {
    let bench = Bench::ready().await;
    report_volumes(&bench, DEVICE, 0, 32).await.unwrap();
    tokio::time::pause();

    let start = Instant::now();
    for _ in 0..100 {
        bench.context.throttle_device(DEVICE, None, 50).await.unwrap();
    }
    assert!((90..150).contains(&start.elapsed().as_secs()), "{:?}", start.elapsed());
}
