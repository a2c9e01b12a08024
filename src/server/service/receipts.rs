//! Receipts that are due at the same moment share a signature, which would else be a tenth of all that an escrow costs.

use std::sync::Arc;

use bytes::Bytes;
use holdfast_core::crypto::{NodeSigner, ReceiptFacts};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

/// A receipt's signature, and who made it.
type Signed = (Bytes, Arc<NodeSigner>);

/// Signs receipts with the node's newest key.
pub(super) struct Receipts {
    signer: watch::Receiver<Arc<NodeSigner>>,
    waiting: Mutex<Vec<(ReceiptFacts, oneshot::Sender<Signed>)>>,
}

impl Receipts {
    pub(super) fn new(signer: watch::Receiver<Arc<NodeSigner>>) -> Self {
        Self { signer, waiting: Mutex::default() }
    }

    /// `None` if the library refuses to sign. It waits for no time to pass: only the calls that are ready to run get their turn.
    pub(super) async fn sign(&self, facts: ReceiptFacts) -> Option<Signed> {
        let (answer, signed) = oneshot::channel();
        self.waiting.lock().push((facts, answer));
        tokio::task::yield_now().await;
        // Whoever is back first signs for all, so that nobody depends on a call that may be given up.
        self.sign_waiting();
        signed.await.ok()
    }

    fn sign_waiting(&self) {
        let waiting = std::mem::take(&mut *self.waiting.lock());
        let (facts, answers): (Vec<_>, Vec<_>) = waiting.into_iter().unzip();
        let signer = Arc::clone(&self.signer.borrow());
        // Those whose answer is dropped report the failure.
        let Ok(signatures) = signer.sign_receipts(&facts) else { return };
        for (signature, answer) in signatures.into_iter().zip(answers) {
            // Whoever has given up needs no answer.
            drop(answer.send((signature, Arc::clone(&signer))));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use holdfast_core::crypto::StatementVerifier;
    use holdfast_core::crypto::testing::{CLUSTER, Order, TestCa, node_signer, now, receipt_facts};

    use super::*;

    #[tokio::test]
    async fn receipts_that_are_due_together_share_a_signature_even_if_the_first_is_given_up() {
        let ca = TestCa::new("node");
        let signer = Arc::new(node_signer(&ca.make(&Order::node(1)), 1).unwrap());
        let receipts = Receipts::new(watch::channel(signer).1);
        let facts = |index| ReceiptFacts { index, ..receipt_facts() };
        assert!(receipts.sign(facts(0)).now_or_never().is_none());
        let (one, two) = tokio::join!(receipts.sign(facts(1)), receipts.sign(facts(2)));
        let signed = [one, two, receipts.sign(facts(3)).await].map(Option::unwrap);
        assert_eq!(signed.each_ref().map(|(signature, _)| signature.len()), [128, 128, 64]);
        let verifier = StatementVerifier::new(CLUSTER, ca.authority());
        for (index, (signature, by)) in (1..).zip(signed) {
            verifier.receipt(&facts(index), by.node(), by.chain(), &signature, now()).unwrap();
        }
    }
}
