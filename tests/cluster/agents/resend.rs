//! Tests that a real agent sends its key again after a restore, without a secret.

use std::path::Path;

use crate::agents::key_status::{disclose, newest_key};
use crate::exit;
use crate::support::backups::{restore, start_restored_node};
use crate::support::machine::{Machine, PASSPHRASE, machine};

async fn back_up(machine: &Machine, to: &Path) {
    let harness = &machine.fleet.harness;
    let to = to.to_str().unwrap();
    harness
        .run(&harness.administrator, &["backup", "create", "--to", to])
        .await
        .assert_code(exit::OK);
}

/// Loses all servers and restores a backup on a new one. The agent loses its admin key, like one on
/// a laptop that cannot store such a key.
async fn lose_servers(machine: &mut Machine, old: &[u64], new: u64, backup: &Path) {
    let key = newest_key(machine).await["protector_id"].as_str().unwrap().parse().unwrap();
    let harness = &mut machine.fleet.harness;
    for node in old {
        harness.cluster.kill_node(*node).await.unwrap();
    }
    harness.cluster.add_node(new).unwrap();
    restore(harness, new, &harness.administrator, &[backup.to_str().unwrap()])
        .await
        .assert_code(exit::OK);
    start_restored_node(harness, new, key).await;
    machine.configure("");
    std::fs::remove_dir_all(machine.dir.join("state/unlocks")).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn key_is_sent_again_unless_the_backup_lacks_its_epoch() {
    let mut machine = machine("").await;
    let disk = machine.disk.to_str().unwrap().to_owned();
    let backup = machine.dir.join("backup");
    machine.enrol().await;
    machine.run(&["protect", "--wait", &disk], PASSPHRASE).await.assert_code(exit::OK);
    back_up(&machine, &backup).await;
    let in_backup = newest_key(&machine).await["version"].as_u64().unwrap();
    for _ in 0..2 {
        machine.run(&["rotate", &disk], "").await.assert_code(exit::OK);
    }
    let key = newest_key(&machine).await;
    assert_eq!(key["version"], in_backup + 2);

    lose_servers(&mut machine, &[1, 2, 3], 4, &backup).await;
    assert_eq!(newest_key(&machine).await["version"], in_backup);
    let header = std::fs::read(&machine.disk).unwrap();
    machine.run(&["report"], "").await.assert_code(exit::OK);
    let resent = newest_key(&machine).await;
    assert_eq!(
        (&resent["protector_id"], &resent["version"]),
        (&key["protector_id"], &key["version"])
    );
    assert_eq!(resent["status"], "verified");
    assert!(std::fs::read(&machine.disk).unwrap() == header, "the disk is not changed");

    // The next key is encrypted to the epoch of the restored cluster, which the backup lacks.
    machine.run(&["protect", "--wait", &disk], PASSPHRASE).await.assert_code(exit::OK);
    assert!(disclose(&machine, key["protector_id"].as_str().unwrap()).await.0);
    machine.run(&["rotate", &disk], "").await.assert_code(exit::OK);
    lose_servers(&mut machine, &[4], 5, &backup).await;
    machine.run(&["report"], "").await;
    let stale = newest_key(&machine).await;
    assert_eq!((&stale["version"], &stale["status"]), (&in_backup.into(), &"not-on-volume".into()));
    let status = machine.run(&["status"], "").await.stdout();
    assert!(status.contains("an escrow key that their backup lacks"), "{status}");
    machine.run(&["protect", "--wait", &disk], PASSPHRASE).await.assert_code(exit::OK);
    let new = newest_key(&machine).await;
    assert_eq!(
        disclose(&machine, new["protector_id"].as_str().unwrap()).await,
        (true, String::new())
    );
}
