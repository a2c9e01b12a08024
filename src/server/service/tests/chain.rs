//! An audit chain that is not the one that was signed before.

use std::sync::atomic::Ordering;

use holdfast_auth::Operation;
use holdfast_core::domain::AuditPosition;
use holdfast_state::{Heads, query};

use super::harness::*;
use crate::service::{Contained, Missing, ServiceError};

#[tokio::test]
async fn a_chain_has_its_records_and_no_others_and_one_that_may_only_be_behind_is_not_judged() {
    let bench = Bench::ready().await;
    let view = bench.node.view();
    let head = Heads::load(view).unwrap().audit;
    let first = query::audit_records(view, 1, 1, 1).unwrap()[0].head();
    let contains = |known| bench.context.chain_contains(known);
    for known in [first, head] {
        assert_eq!(contains(known).await.unwrap(), Contained::Yes);
        let other = AuditPosition { hash: [9; 32], ..known };
        assert_eq!(contains(other).await.unwrap(), Contained::No(Missing::Another));
    }
    let beyond = AuditPosition { sequence: head.sequence + 1, hash: [9; 32] };
    let gone = Missing::Beyond { ends: head.sequence };
    assert_eq!(contains(beyond).await.unwrap(), Contained::No(gone));
    for log in [Log::NoLeader, Log::Stalls] {
        *bench.staged().log.lock() = log;
        assert_eq!(contains(beyond).await.unwrap(), Contained::NotYet, "{log:?}");
        assert_eq!(contains(head).await.unwrap(), Contained::Yes, "it asks nobody for that");
    }
}

#[tokio::test]
async fn a_node_opens_no_key_before_its_chain_was_held_against_every_checkpoint_from_before_its_start()
 {
    let bench = Bench::ready().await;
    bench.escrow(luks2_key().as_bytes()).await;
    let (recovery, _) = bench.recovery();
    let permit = bench.permit(&alice(), Operation::DiscloseKey).unwrap();
    let disclose = async || recovery.disclose(&permit, request(20), disclosure()).await;
    bench.context.expect_comparison();
    bench.context.expect_comparison();
    for _ in 0..2 {
        let refused = disclose().await;
        assert!(matches!(refused, Err(ServiceError::NoQuorumContact { .. })));
        bench.context.chain_compared();
    }
    disclose().await.unwrap();
}

#[tokio::test]
async fn a_node_with_another_chain_than_was_signed_stores_keys_and_opens_none() {
    let bench = Bench::ready().await;
    assert!(bench.context.report_chain_conflict("it ends at record 7".to_owned()));
    assert!(!bench.context.report_chain_conflict("later".to_owned()), "the first word stays");
    bench.escrow(luks2_key().as_bytes()).await;
    let (recovery, spy) = bench.recovery();
    let permit = bench.permit(&alice(), Operation::DiscloseKey).unwrap();
    let before = bench.staged().proposed.lock().len();
    let refused = recovery.disclose(&permit, request(20), disclosure()).await;
    let Err(ServiceError::ChainConflict(why)) = refused else { panic!("it was not refused") };
    assert_eq!(why, "it ends at record 7");
    assert_eq!(bench.staged().proposed.lock().len(), before, "nothing is recorded");
    assert_eq!(spy.opened.load(Ordering::SeqCst), 0);
}
