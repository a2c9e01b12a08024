//! The users' certificates that this node has seen, for warnings before they expire.

use std::collections::BTreeMap;

use holdfast_auth::Caller;
use holdfast_core::domain::{Actor, Expiry, Fingerprint, OperatorName};
use tokio::sync::watch;

/// Where a user's certificate was seen. A browser keeps its own copy, which a renewal on the
/// command line does not replace, so the expiry of that copy is tracked separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Usage {
    /// In any call, including those from a browser.
    Any,
    /// In a browser at the portal.
    Browser,
}

/// A user's certificate, and where it was seen.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SeenCertificate {
    /// The user.
    pub name: OperatorName,
    /// The fingerprint of the certificate before its renewals.
    pub fingerprint: Fingerprint,
    /// Where the certificate was seen.
    pub usage: Usage,
}

/// The expiry of the users' certificates, as far as this node knows. The CA is offline, so the
/// servers learn of a certificate only when it is used.
#[derive(Debug, Default)]
pub struct OperatorCertificates(watch::Sender<BTreeMap<SeenCertificate, Expiry>>);

impl OperatorCertificates {
    /// Records the certificate of `caller`, and returns its expiry. Returns `None` unless the
    /// caller is a user with a certificate.
    pub fn observe(&self, caller: &Caller, usage: Usage) -> Option<Expiry> {
        let Actor::Operator(name) = caller.actor() else { return None };
        let fingerprint = caller.certificate()?.fingerprint;

        let expiry = Expiry::of_leaf(caller.not_before(), caller.not_after());
        self.record(SeenCertificate { name: name.clone(), fingerprint, usage }, expiry);
        Some(expiry)
    }

    /// Records the expiry of a certificate or of one of its renewals, unless a later renewal is
    /// known.
    pub fn record(&self, certificate: SeenCertificate, expiry: Expiry) {
        self.0.send_if_modified(|expiries| {
            let is_later = expiries.get(&certificate).is_none_or(|newest| *newest < expiry);
            if is_later {
                expiries.insert(certificate, expiry);
            }
            is_later
        });
    }

    pub(crate) fn remove(&self, certificate: &SeenCertificate) {
        self.0.send_if_modified(|expiries| expiries.remove(certificate).is_some());
    }

    /// Returns the newest known renewal of each certificate.
    pub fn all(&self) -> BTreeMap<SeenCertificate, Expiry> {
        self.0.borrow().clone()
    }

    /// Returns a receiver that is notified of every change.
    pub fn subscribe(&self) -> watch::Receiver<BTreeMap<SeenCertificate, Expiry>> {
        self.0.subscribe()
    }
}
