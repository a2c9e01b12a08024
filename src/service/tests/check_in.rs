//! Tests of the batching of check-ins.

use futures::FutureExt as _;
use holdfast_auth::Operation;
use holdfast_core::domain::{Actor, DeviceId, limits};
use holdfast_state::{CommandBody, ReportCompliance};

use crate::testing::*;
use crate::{ReportResponse, ServiceError};

/// Sends a first report for device number `n`, and returns the device with its digest.
async fn report(bench: &Bench, n: u8) -> (DeviceId, u64) {
    let device = DeviceId::new(uuid::Builder::from_random_bytes([n; 16]).into_uuid());
    let permit = bench.permit(&caller(Actor::Agent(device)), Operation::ReportCompliance).unwrap();
    let report = ReportCompliance { device, ..empty_report() };
    (device, bench.context.report(&permit, request(1), report).await.unwrap().digest.unwrap())
}

async fn check_in(
    bench: &Bench,
    (device, digest): (DeviceId, u64),
) -> Result<Option<ReportResponse>, ServiceError> {
    let permit = bench.permit(&caller(Actor::Agent(device)), Operation::CheckIn).unwrap();
    bench.context.check_in(&permit, device, digest).await
}

#[tokio::test]
async fn concurrent_check_ins_share_log_entries_even_if_the_first_is_cancelled() {
    let bench = Bench::ready().await;
    let mut devices = Vec::new();
    for n in 0..=u8::try_from(limits::MAX_CHECK_INS).unwrap() {
        devices.push(report(&bench, n).await);
    }

    tokio::time::pause();
    let before = bench.staged().proposed.lock().len();

    assert!(check_in(&bench, devices[0]).now_or_never().is_none());
    let others = devices[1..].iter().map(|device| check_in(&bench, *device));
    for response in futures::future::join_all(others).await {
        assert!(response.unwrap().unwrap().digest.is_some());
    }

    let proposed = bench.staged().proposed.lock();
    let sizes = proposed[before..].iter().map(|command| match &command.body {
        CommandBody::CheckIns(check_ins) => check_ins.len(),
        other => panic!("{other:?}"),
    });
    assert_eq!(sizes.collect::<Vec<_>>(), [limits::MAX_CHECK_INS, 1]);
}

#[tokio::test]
async fn an_outdated_digest_is_answered_without_waiting_for_a_batch() {
    let bench = Bench::ready().await;
    let (device, digest) = report(&bench, 1).await;

    let response = check_in(&bench, (device, digest ^ 2)).now_or_never();
    assert!(matches!(response, Some(Ok(None))), "{response:?}");
}

#[tokio::test]
async fn a_check_in_that_is_not_committed_fails() {
    let bench = Bench::ready().await;
    let device = report(&bench, 1).await;
    *bench.staged().log.lock() = Log::ReadsOnly;

    let error = check_in(&bench, device).await.unwrap_err();
    assert!(matches!(error, ServiceError::Raft(_)), "{error:?}");
}

#[tokio::test]
async fn check_ins_count_against_the_rate_limit_of_reports() {
    let bench = Bench::ready().await;
    tokio::time::pause();
    let device = report(&bench, 1).await;

    for _ in 1..limits::DEFAULT_RECORDS_PER_DEVICE {
        assert!(check_in(&bench, device).now_or_never().is_none(), "the check-in waits");
    }

    assert!(matches!(check_in(&bench, device).now_or_never(), Some(Ok(None))));
}
