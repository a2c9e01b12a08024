//! What one device or one token may leave behind for good.

use holdfast_auth::Operation;
use holdfast_core::crypto::testing::{DEVICE, operator};
use holdfast_core::domain::limits::RECORDS_PER_DEVICE;
use holdfast_core::domain::{Actor, DeviceId, KeyVersion, ProtectorId, RequestId};
use holdfast_state::{CommandBody, Escrow, Rejection};

use super::harness::*;
use crate::service::{ServiceError, SignedReceipt};

/// Id of the key, and of the request, that come after so many others.
fn id_after(device: DeviceId, after: u64) -> [u8; 16] {
    let mut id = *device.as_bytes();
    id[..8].copy_from_slice(&after.to_be_bytes());
    id
}

/// The device escrows the next key of its volume, after so many.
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
async fn a_device_that_escrows_without_end_is_stopped_and_counted_and_others_go_on() {
    let bench = Bench::ready().await;
    for after in 0..RECORDS_PER_DEVICE {
        if let Some(last) = after.checked_sub(1) {
            // An answer that was lost is given again, for nothing.
            escrow(&bench, DEVICE, last).await.unwrap();
        }
        escrow(&bench, DEVICE, after).await.unwrap();
    }
    let before = bench.staged().proposed.lock().len();
    for _ in 0..3 {
        let error = escrow(&bench, DEVICE, RECORDS_PER_DEVICE).await.unwrap_err();
        let ServiceError::TooManyRecords { wait } = error else { panic!("{error:?}") };
        assert!(wait.as_secs() <= 24 * 3600 / RECORDS_PER_DEVICE, "{wait:?}");
    }
    assert_eq!(bench.staged().proposed.lock().len(), before);
    escrow(&bench, other_device(), 0).await.unwrap();
    bench.context.flush_refusals().await.unwrap();
    let CommandBody::Refusals(counts) = bench.last_proposal() else { panic!() };
    let said = (counts[0].action.as_str(), counts[0].reason.as_str(), counts[0].count);
    assert_eq!(counts[0].actor, Actor::Agent(DEVICE));
    assert_eq!(said, ("EscrowRecoveryKey", "TOO_MANY_RECORDS", 3));
}

#[tokio::test]
async fn neither_reports_nor_calls_without_a_leader_cost_a_device_anything_but_refused_reports_do()
{
    let bench = Bench::ready().await;
    for _ in 1..RECORDS_PER_DEVICE {
        report(&bench, request(50)).await.unwrap();
        *bench.staged().log.lock() = Log::NoLeader;
        let error = report(&bench, request(50)).await.unwrap_err();
        assert!(matches!(error, ServiceError::Raft(_)), "{error:?}");
        *bench.staged().log.lock() = Log::Commits;
    }
    escrow(&bench, DEVICE, 0).await.unwrap();
    // Each has the id of another request, and so leaves a record of its refusal.
    for _ in 1..RECORDS_PER_DEVICE {
        let error = report(&bench, RequestId::from_bytes(id_after(DEVICE, 0))).await.unwrap_err();
        assert!(matches!(error, ServiceError::Rejected(Rejection::RequestIdReused)), "{error:?}");
    }
    let error = report(&bench, request(50)).await.unwrap_err();
    assert!(matches!(error, ServiceError::TooManyRecords { .. }), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn whoever_breaks_off_or_is_answered_too_late_pays_all_the_same() {
    let bench = Bench::ready().await;
    *bench.staged().log.lock() = Log::Stalls;
    for n in 0..RECORDS_PER_DEVICE {
        if n % 2 == 0 {
            let error = report(&bench, request(50)).await.unwrap_err();
            assert!(matches!(error, ServiceError::Raft(_)), "{error:?}");
        } else {
            let broken_off = std::time::Duration::from_millis(1);
            tokio::time::timeout(broken_off, report(&bench, request(50))).await.unwrap_err();
        }
    }
    let error = report(&bench, request(50)).await.unwrap_err();
    assert!(matches!(error, ServiceError::TooManyRecords { .. }), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn a_device_that_reports_without_end_does_not_make_the_requests_of_others_forgotten() {
    let bench = Bench::ready().await;
    for n in 0..RECORDS_PER_DEVICE {
        report(&bench, RequestId::from_bytes(id_after(other_device(), n))).await.unwrap();
    }
    let before = bench.staged().proposed.lock().len();
    let error = report(&bench, request(50)).await.unwrap_err();
    let ServiceError::TooManyRecords { wait } = error else { panic!("{error:?}") };
    assert_eq!(bench.staged().proposed.lock().len(), before);
    // Its keys are taken all the same, and so is its next report in time.
    escrow(&bench, DEVICE, 0).await.unwrap();
    assert!(wait < std::time::Duration::from_secs(30), "{wait:?}");
    tokio::time::advance(wait).await;
    report(&bench, request(50)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_device_that_escrows_one_key_again_and_again_does_not_make_them_forgotten_either() {
    let bench = Bench::ready().await;
    escrow(&bench, DEVICE, 0).await.unwrap();
    let permit = bench.permit(&agent(), Operation::EscrowRecoveryKey).unwrap();
    let again = async |n| {
        let id = id_after(DEVICE, 0);
        let escrow =
            Escrow { protector: ProtectorId::from_bytes(id), ..bench.sealed(b"a sealed key") };
        let request = RequestId::from_bytes(id_after(other_device(), n));
        bench.escrow.escrow(&permit, request, escrow).await
    };
    // As many as reports, and then as records.
    for n in 1..2 * RECORDS_PER_DEVICE {
        again(n).await.unwrap();
    }
    let error = again(2 * RECORDS_PER_DEVICE).await.unwrap_err();
    assert!(matches!(error, ServiceError::TooManyRecords { .. }), "{error:?}");
}

#[tokio::test]
async fn a_caller_who_is_refused_everything_there_is_leaves_no_more_records_than_it_may() {
    let bench = Bench::ready().await;
    let refused = [
        Operation::FindKeys,
        Operation::ListGrants,
        Operation::ListRecords,
        Operation::SealCluster,
    ];
    let nobody = caller(operator("zoe"));
    let mut records = 0;
    for _ in 0..RECORDS_PER_DEVICE {
        for who in [&agent(), &nobody] {
            for action in refused {
                bench.permit(who, action).unwrap_err();
            }
        }
        bench.context.flush_refusals().await.unwrap();
        let CommandBody::Refusals(counts) = bench.last_proposal() else { panic!() };
        assert_eq!(counts.iter().map(|count| count.count).sum::<u64>(), 8, "each is counted");
        records += u64::try_from(counts.len()).unwrap();
    }
    // Of each as many as it has room for, one in each batch that takes none, and one for all that had no room.
    assert!(records <= 2 * (RECORDS_PER_DEVICE * 3), "{records}");
}
