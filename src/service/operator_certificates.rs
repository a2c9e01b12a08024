//! The users' certificates that this node has seen, for warnings before they expire.

use std::collections::BTreeMap;

use holdfast_auth::Caller;
use holdfast_core::domain::{Actor, Expiry, Fingerprint, OperatorName};
use parking_lot::Mutex;

/// The expiry of the users' certificates, as far as this node knows. The CA is offline, so the
/// servers learn of a certificate only when it is used.
#[derive(Debug, Default)]
pub struct OperatorCertificates(Mutex<BTreeMap<(OperatorName, Fingerprint), Expiry>>);

impl OperatorCertificates {
    pub(super) fn observe(&self, caller: &Caller) {
        if let (Actor::Operator(name), Some(shown)) = (caller.actor(), caller.certificate()) {
            let expiry = Expiry::of_leaf(caller.not_before(), caller.not_after());
            self.record(name.clone(), shown.fingerprint, expiry);
        }
    }

    /// Records the expiry of a user's certificate `first` or of one of its renewals, unless a later
    /// renewal is known.
    pub fn record(&self, name: OperatorName, first: Fingerprint, expiry: Expiry) {
        let mut known = self.0.lock();
        let newest = known.entry((name, first)).or_insert(expiry);
        *newest = expiry.max(*newest);
    }

    pub(super) fn remove(&self, name: OperatorName, first: Fingerprint) {
        self.0.lock().remove(&(name, first));
    }

    /// Returns the newest known renewal of each certificate, by user and first fingerprint.
    pub fn all(&self) -> BTreeMap<(OperatorName, Fingerprint), Expiry> {
        self.0.lock().clone()
    }
}
