//! Tests of when `auto_unseal_command` runs, and of what the node does with its output.

use std::sync::Arc;

use holdfast_auth::Operation;
use holdfast_core::crypto::testing::CLUSTER;
use holdfast_core::crypto::{RootKey, system_rng};
use holdfast_core::domain::{Epoch, SuiteChoice, Text};
use holdfast_core::fs::private::replace_private;

use crate::testing::*;
use crate::{
    CommandOutcome, NewRootKey, SealChange, Sealing, UnsealCommand, refresh_sealing,
    run_unseal_command,
};

/// A second seal state on the bench's node, whose command prints the file `printed`. The command
/// creates the file `ran`, and does not finish while the file `hold` exists.
struct Fixture {
    bench: Bench,
    sealing: Sealing,
}

impl Fixture {
    async fn new() -> Self {
        let bench = Bench::ready().await;
        let script = "cd \"$0\"; touch ran; while [ -e hold ]; do sleep 0.01; done; cat printed";
        let words = ["/bin/sh", "-c", script, bench.dir.path().to_str().unwrap()];
        let sealing = Sealing::new(CLUSTER, None, "/data".into());
        let sealing = sealing.with_command(UnsealCommand::new(&words.map(str::to_owned)));
        Self { bench, sealing }
    }

    fn print(&self, root: &RootKey) {
        let path = self.bench.dir.path().join("printed");
        replace_private(&path, root.expose_file_text().as_bytes()).unwrap();
    }

    fn remove(&self, name: &str) -> bool {
        std::fs::remove_file(self.bench.dir.path().join(name)).is_ok()
    }

    async fn run(&self, recheck: bool) -> CommandOutcome {
        run_unseal_command(&self.bench.context, &self.sealing, recheck).await.unwrap()
    }

    async fn refresh(&self) -> SealChange {
        refresh_sealing(&self.bench.context, &self.sealing).await.unwrap()
    }

    async fn seal(&self, request_number: u8) {
        let permit = self.bench.permit(&alice(), Operation::SealCluster).unwrap();
        let reason = Text::name("reason", "incident").unwrap();
        self.bench.root_key.seal(&permit, request(request_number), reason).await.unwrap();
    }

    async fn unseal(&self, request_number: u8) {
        let permit = self.bench.permit(&alice(), Operation::UnsealCluster).unwrap();
        self.bench.root_key.unseal(&permit, request(request_number)).await.unwrap();
    }
}

#[tokio::test]
async fn node_reports_each_failure_and_unseals_once_the_command_prints_the_root_key() {
    let node = Fixture::new().await;
    assert_eq!(node.refresh().await, SealChange::None, "an ordinary start logs no warning");

    for cause in ["cat: printed", "not this cluster's current root key"] {
        assert!(
            matches!(node.run(false).await, CommandOutcome::Failed(error) if error.contains(cause))
        );
        assert!(
            matches!(node.refresh().await, SealChange::Sealed(reason) if reason.contains(cause))
        );
        node.print(&RootKey::generate(&mut system_rng()));
    }

    node.print(&node.bench.root_key());
    assert_eq!(node.run(false).await, CommandOutcome::Provided);
    assert_eq!((node.sealing.sealed_because(), node.sealing.unlock_problem()), (None, None));

    // A new epoch does not need the command.
    assert!(node.remove("printed") && node.remove("ran"));
    let permit = node.bench.permit(&alice(), Operation::RotateEscrowKey).unwrap();
    node.bench
        .root_key
        .rotate(&permit, Epoch::new(1), Epoch::new(0), SuiteChoice::default())
        .await
        .unwrap();
    assert_eq!(node.refresh().await, SealChange::Unsealed);
    assert_eq!(node.run(false).await, CommandOutcome::NotNeeded);
    assert!(!node.remove("ran"));

    // The hourly check reports the fault, and the node stays unsealed.
    assert!(matches!(node.run(true).await, CommandOutcome::Failed(_)));
    assert!(node.sealing.root_key_source_problem().unwrap().contains("cat: printed"));
    assert_eq!(node.sealing.lacks_keys_because(), None);

    node.print(&node.bench.root_key());
    assert_eq!(node.run(false).await, CommandOutcome::Provided);
    assert_eq!(node.sealing.unlock_problem(), None);
}

#[tokio::test]
async fn command_does_not_unseal_a_sealed_cluster_even_if_it_was_started_before() {
    let node = Fixture::new().await;
    node.print(&node.bench.root_key());
    replace_private(&node.bench.dir.path().join("hold"), b"").unwrap();

    let seal_meanwhile = async {
        while !node.remove("ran") {
            tokio::task::yield_now().await;
        }
        node.seal(20).await;
        node.remove("hold");
    };

    assert_eq!(tokio::join!(node.run(false), seal_meanwhile).0, CommandOutcome::NotNeeded);
    assert_eq!(node.run(true).await, CommandOutcome::NotNeeded);
    assert!(!node.remove("ran") && node.sealing.root_key().await.is_err());

    for number in [21, 23] {
        node.unseal(number).await;
        assert_eq!(node.run(false).await, CommandOutcome::Provided);
        node.seal(number + 1).await;
        node.refresh().await;
        assert!(node.sealing.root_key().await.is_err(), "the root key is discarded");
    }
}

#[tokio::test]
async fn after_a_rekey_the_command_is_run_until_it_prints_the_new_root_key() {
    let node = Fixture::new().await;
    node.print(&node.bench.root_key());
    assert_eq!(node.run(false).await, CommandOutcome::Provided);

    let root = Arc::new(RootKey::generate(&mut system_rng()));
    let new = NewRootKey { current: node.bench.root_key(), root: Arc::clone(&root), shares: None };
    let permit = node.bench.permit(&alice(), Operation::RekeyRootKey).unwrap();
    node.bench.root_key.rekey(&permit, new).await.unwrap();

    assert!(matches!(node.run(false).await, CommandOutcome::Failed(_)));
    node.refresh().await;
    assert!(node.sealing.unlock_problem().unwrap().contains("root-key rekey"));

    node.print(&root);
    assert_eq!(node.run(false).await, CommandOutcome::Provided);
    assert_eq!(node.sealing.unlock_problem(), None);
    assert_eq!(node.sealing.root_key().await.unwrap().expose_secret(), root.expose_secret());
}
