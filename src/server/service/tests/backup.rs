//! Tests of how a node starts scheduled backups.

use holdfast_core::domain::NodeId;
use holdfast_replication::raft::{RaftError, Refusal};
use holdfast_state::StateVersion;

use super::harness::*;
use crate::service::ServiceError;

#[tokio::test(flavor = "multi_thread")]
async fn scheduled_backup_is_refused_while_a_member_runs_an_old_version() {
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
