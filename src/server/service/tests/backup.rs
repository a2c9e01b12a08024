//! Scheduled backups as a node begins them.

use holdfast_core::domain::NodeId;
use holdfast_replication::raft::{RaftError, Refusal};
use holdfast_state::StateVersion;

use super::harness::*;
use crate::service::ServiceError;

#[tokio::test(flavor = "multi_thread")]
async fn what_needs_a_newer_state_waits_for_the_member_whose_program_is_old() {
    let bench = Bench::empty(true).await.older(StateVersion::FIRST).await;
    bench.init().await.unwrap();
    let refused = bench.backup.begin_scheduled().await.unwrap_err();
    let old = Refusal::OldMember(NodeId::new(1));
    let named = matches!(&refused, ServiceError::Raft(RaftError::Refused(why)) if *why == old);
    assert!(named, "{refused:?}");

    let bench = Bench::empty(true).await;
    bench.init().await.unwrap();
    assert!(bench.backup.begin_scheduled().await.unwrap());
}
