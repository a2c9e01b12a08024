//! Batch signing: receipts that are due at the same time share one signature. Signing each receipt
//! would take a tenth of the total cost of an escrow.

use std::sync::Arc;

use bytes::Bytes;
use holdfast_core::crypto::{NodeSigner, ReceiptFields};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

/// A receipt's signature and its signer.
pub(crate) struct ReceiptSignature {
    pub(crate) signature: Bytes,
    pub(crate) signer: Arc<NodeSigner>,
}

/// A receipt that waits for its batch to be signed.
struct WaitingReceipt {
    fields: ReceiptFields,
    /// The channel for its signature.
    sender: oneshot::Sender<ReceiptSignature>,
}

/// Signs escrow receipts with the node's newest key. Concurrent receipts are signed as one batch.
pub(crate) struct ReceiptBatchSigner {
    signer: watch::Receiver<Arc<NodeSigner>>,
    waiting: Mutex<Vec<WaitingReceipt>>,
}

impl ReceiptBatchSigner {
    pub(crate) fn new(signer: watch::Receiver<Arc<NodeSigner>>) -> Self {
        Self { signer, waiting: Mutex::default() }
    }

    /// Signs a receipt, or returns `None` if signing fails. There is no batching delay: the call
    /// only yields to the tasks that are ready to run.
    pub(crate) async fn sign(&self, fields: ReceiptFields) -> Option<ReceiptSignature> {
        let (sender, receiver) = oneshot::channel();
        self.waiting.lock().push(WaitingReceipt { fields, sender });
        tokio::task::yield_now().await;

        // Every task signs whatever is waiting, so the first task to resume signs the whole batch.
        // No call then depends on another call, which might be cancelled.
        self.sign_waiting();
        receiver.await.ok()
    }

    fn sign_waiting(&self) {
        let waiting = std::mem::take(&mut *self.waiting.lock());
        let (fields, senders): (Vec<_>, Vec<_>) =
            waiting.into_iter().map(|receipt| (receipt.fields, receipt.sender)).unzip();
        let signer = Arc::clone(&self.signer.borrow());

        // On failure the senders are dropped, and each waiting call reports the error.
        let Ok(signatures) = signer.sign_receipts(&fields) else { return };
        for (signature, sender) in signatures.into_iter().zip(senders) {
            // Sending fails only if the call was cancelled, and then nobody needs the result.
            drop(sender.send(ReceiptSignature { signature, signer: Arc::clone(&signer) }));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use holdfast_core::crypto::StatementVerifier;
    use holdfast_core::crypto::testing::{
        CLUSTER, CertificateSpec, TestCa, node_signer, now, receipt_fields,
    };

    use super::*;

    #[tokio::test]
    async fn concurrent_receipts_share_a_signature_even_if_the_first_is_cancelled() {
        let ca = TestCa::new("node");
        let signer = Arc::new(node_signer(&ca.issue(&CertificateSpec::node(1)), 1).unwrap());
        let receipts = ReceiptBatchSigner::new(watch::channel(signer).1);
        let fields = |index| ReceiptFields { index, ..receipt_fields() };

        assert!(receipts.sign(fields(0)).now_or_never().is_none());
        let (first, second) = tokio::join!(receipts.sign(fields(1)), receipts.sign(fields(2)));
        let signed = [first, second, receipts.sign(fields(3)).await].map(Option::unwrap);

        assert_eq!(signed.each_ref().map(|receipt| receipt.signature.len()), [128, 128, 64]);
        let verifier = StatementVerifier::new(CLUSTER, ca.authority());
        for (index, ReceiptSignature { signature, signer }) in (1..).zip(signed) {
            verifier
                .verify_receipt(&fields(index), signer.node(), signer.chain(), &signature, now())
                .unwrap();
        }
    }
}
