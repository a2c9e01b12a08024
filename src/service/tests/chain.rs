//! Tests of an audit log that conflicts with a signed checkpoint.

use std::sync::atomic::Ordering;

use holdfast_auth::Operation;
use holdfast_core::domain::AuditPosition;
use holdfast_state::{StateMeta, query};

use crate::testing::*;
use crate::{ChainMismatch, RecordPresence, ServiceError};

#[tokio::test]
async fn chain_contains_detects_mismatches_and_defers_without_a_quorum() {
    let bench = Bench::ready().await;
    let view = bench.node.state_store();
    let head = StateMeta::load(view).unwrap().audit;
    let first = query::audit_records(view, 1, 1, 1).unwrap()[0].head();
    let contains = |known| bench.context.chain_contains(known);

    for known in [first, head] {
        assert_eq!(contains(known).await.unwrap(), RecordPresence::Yes);
        let other = AuditPosition { hash: [9; 32], ..known };
        assert_eq!(
            contains(other).await.unwrap(),
            RecordPresence::No(ChainMismatch::DifferentHash)
        );
    }

    let beyond = AuditPosition { sequence: head.sequence + 1, hash: [9; 32] };
    let gone = ChainMismatch::Truncated { ends: head.sequence };
    assert_eq!(contains(beyond).await.unwrap(), RecordPresence::No(gone));

    for log in [Log::NoLeader, Log::Stalls] {
        *bench.staged().log.lock() = log;
        assert_eq!(contains(beyond).await.unwrap(), RecordPresence::NotYet, "{log:?}");
        assert_eq!(contains(head).await.unwrap(), RecordPresence::Yes, "it asks nobody for that");
    }
}

#[tokio::test]
async fn disclosure_waits_for_all_startup_checkpoint_comparisons() {
    let bench = Bench::ready().await;
    bench.escrow(luks2_key().as_bytes()).await;
    let (recovery, _) = bench.recovery();
    let permit = bench.permit(&alice(), Operation::DiscloseKey).unwrap();
    let disclose = async || recovery.disclose(&permit, request(20), disclosure()).await;

    bench.context.expect_comparison();
    bench.context.expect_comparison();
    for _ in 0..2 {
        let refused = disclose().await;
        assert!(matches!(refused, Err(ServiceError::CatchingUp)));
        bench.context.chain_compared();
    }

    disclose().await.unwrap();
}

#[tokio::test]
async fn node_with_a_chain_conflict_escrows_but_does_not_disclose() {
    let bench = Bench::ready().await;
    assert!(bench.context.report_chain_conflict("it ends at record 7".to_owned()));
    assert!(!bench.context.report_chain_conflict("later".to_owned()), "the first word stays");

    bench.escrow(luks2_key().as_bytes()).await;
    let (recovery, spy) = bench.recovery();
    let permit = bench.permit(&alice(), Operation::DiscloseKey).unwrap();
    let before = bench.staged().proposed.lock().len();

    let refused = recovery.disclose(&permit, request(20), disclosure()).await;

    let Err(ServiceError::ChainConflict(reason)) = refused else { panic!("it was not refused") };
    assert_eq!(reason, "it ends at record 7");
    assert_eq!(bench.staged().proposed.lock().len(), before, "nothing is recorded");
    assert_eq!(spy.opened.load(Ordering::SeqCst), 0);
}
