//! Tests of how a node starts scheduled backups.

use crate::testing::*;

#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_can_begin_a_scheduled_backup() {
    let bench = Bench::empty(true).await;
    bench.init().await.unwrap();
    assert!(bench.backup.begin_scheduled().await.unwrap());
}
