//! A continuous escrow workload that records which writes were acknowledged.

use std::sync::Arc;

use futures::{StreamExt, stream};
use holdfast_client::{Client, ErrorKind, Receipt, SealedEscrow};
use holdfast_core::domain::DeviceId;
use holdfast_devtools::local_cluster::wait_for;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::support::harness::{WAIT_TIMEOUT, advance_escrow, new_escrow, new_key};

type Log = Arc<Mutex<Vec<(SealedEscrow, Receipt)>>>;

/// Writers that run until they are stopped or dropped.
pub(crate) struct Load {
    written: AcknowledgedWrites,
    writers: Vec<JoinHandle<()>>,
}

/// The escrows that were acknowledged, with their receipts.
#[derive(Clone, Default)]
pub(crate) struct AcknowledgedWrites(Log);

impl Load {
    /// Starts `writers` writers, each of which escrows one key after another for its own volume.
    pub(crate) fn start(client: &Client, device: DeviceId, writers: usize) -> Self {
        Self::with_package(client, device, writers, 0)
    }

    /// Starts writers like [`Load::start`], with a key package of `package` bytes in each escrow.
    pub(crate) fn with_package(
        client: &Client,
        device: DeviceId,
        writers: usize,
        package: usize,
    ) -> Self {
        let written = AcknowledgedWrites::default();
        let start = |_| tokio::spawn(write(client.clone(), device, package, written.clone()));
        let writers = (0..writers).map(start).collect();
        Self { written, writers }
    }

    /// Returns the number of writes acknowledged so far.
    pub(crate) fn count(&self) -> usize {
        self.written.0.lock().len()
    }

    /// Waits until `count` more writes are acknowledged.
    pub(crate) async fn wait_for_writes(&self, count: usize) {
        let goal = self.count() + count;
        wait_for("enough writes are acknowledged", WAIT_TIMEOUT, || async {
            let count = self.count();
            if count >= goal { Ok(()) } else { Err(format!("{count} of {goal}")) }
        })
        .await
        .unwrap();
    }

    /// Stops the writers and returns the acknowledged writes.
    pub(crate) fn stop(self) -> AcknowledgedWrites {
        self.written.clone()
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.writers.iter().for_each(JoinHandle::abort);
    }
}

impl AcknowledgedWrites {
    /// Resends the last acknowledged escrow `times` times. Each request goes through the Raft log
    /// and changes nothing.
    pub(crate) async fn repeat(&self, client: &Client, times: usize) {
        let (sealed, _) = self.0.lock().last().cloned().unwrap();
        let sent = (0..times).map(|_| client.send(&sealed));
        let answers: Vec<_> = stream::iter(sent).buffer_unordered(4).collect().await;
        answers.into_iter().for_each(|answer| drop(answer.unwrap()));
    }

    /// Asserts that every acknowledged escrow is stored unchanged: when it is resent byte for byte,
    /// it returns its original receipt.
    pub(crate) async fn assert_all_stored(&self, client: &Client) {
        let all = self.0.lock().clone();
        assert!(!all.is_empty());
        for (sealed, receipt) in all {
            let again = client.send(&sealed).await.unwrap();
            assert_eq!(again.fields, receipt.fields);
        }
    }
}

async fn write(client: Client, device: DeviceId, package: usize, written: AcknowledgedWrites) {
    let package = (package > 0).then(|| vec![0x5a_u8; package]);
    let mut next = new_escrow(device);
    loop {
        // A call that fails immediately must not starve the other tasks.
        tokio::task::yield_now().await;
        // While servers are down, either call may fail. A write that was not acknowledged may be
        // lost.
        let sealed = match client.seal(&next, &new_key(), package.as_deref()).await {
            Ok(sealed) => sealed,
            Err(error) => {
                assert_ne!(error.kind(), ErrorKind::Invalid, "{error}");
                continue;
            }
        };
        match client.send(&sealed).await {
            Ok(receipt) => {
                advance_escrow(&mut next, &receipt);
                written.0.lock().push((sealed, receipt));
            }
            Err(error) => assert_ne!(error.kind(), ErrorKind::Invalid, "{error}"),
        }
    }
}
