//! Tests of how a node starts scheduled backups, and of its backup key.

use bytes::Bytes;
use holdfast_core::domain::DeviceId;
use holdfast_replication::storage::backup::BackupHeader;
use holdfast_state::{MemoryStore, Store, Table, WriteSet};

use crate::testing::*;

#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_can_begin_a_scheduled_backup() {
    let bench = Bench::empty(true).await;
    bench.init().await.unwrap();
    assert!(bench.backup.begin_scheduled(0).await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn server_that_was_unsealed_once_writes_backups_while_sealed() {
    for was_prepared in [false, true] {
        let bench = Bench::ready().await;
        if was_prepared {
            bench.backup.key().await.unwrap();
        }

        let root = bench.root_key();
        std::fs::remove_file(bench.dir.path().join("root.key")).unwrap();
        let bench = bench.started_again().await;
        assert!(bench.sealing.sealed_because().is_some());

        let key = bench.backup.key().await;
        if !was_prepared {
            assert!(key.unwrap_err().to_string().contains("unsealed once"));
            continue;
        }

        let pieces = bench.backup.take_backup(&key.unwrap()).await.unwrap();
        let file = pieces.collect::<Result<Vec<_>, _>>().unwrap().concat();

        let mut rest = file.as_slice();
        let header = BackupHeader::read(&mut rest).unwrap();
        let size = std::io::copy(&mut header.open(&root, rest).unwrap(), &mut std::io::sink());
        assert_eq!(size.unwrap(), header.manifest().size_bytes);
    }
}

#[test]
fn device_count_of_a_backup_omits_the_test_device() {
    let store = MemoryStore::default();
    for device in [DeviceId::from_bytes([1; 16]), DeviceId::SETUP_CHECK] {
        let key = (Table::Devices, Bytes::copy_from_slice(device.as_bytes()));
        Store::commit(&store, WriteSet([(key, Some(Bytes::new()))].into())).unwrap();
        assert_eq!(
            crate::cluster::backup::count_devices(&store, store.records().len() as u64).unwrap(),
            1
        );
    }
}
