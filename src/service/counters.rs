//! Counters that the use cases export as metrics.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use holdfast_state::Rejection;

/// Metrics counters of the use cases.
#[derive(Debug, Default)]
pub struct Counters {
    disclosures: AtomicU64,
    over_quota: AtomicU64,
    unapproved: AtomicU64,
    by_approval: AtomicU64,
    refusals: AtomicU64,
    self_tested: AtomicU64,
    self_test_failed: AtomicBool,
    invalid_keys: AtomicU64,
    replaced_keys_failed: AtomicU64,
    enrolments: AtomicU64,
    enrolments_refused: AtomicU64,
    renewals: AtomicU64,
    root_keys_given: AtomicU64,
}

impl Counters {
    /// Returns the number of keys disclosed since startup.
    pub fn disclosures(&self) -> u64 {
        self.disclosures.load(Ordering::Relaxed)
    }

    /// Returns the number of disclosures through this node that were rejected by a quota since
    /// startup.
    pub fn over_quota(&self) -> u64 {
        self.over_quota.load(Ordering::Relaxed)
    }

    /// Returns the number of disclosures through this node that were rejected for lack of a usable
    /// approval since startup.
    pub fn unapproved(&self) -> u64 {
        self.unapproved.load(Ordering::Relaxed)
    }

    /// Returns the number of keys disclosed with an approval since startup.
    pub fn by_approval(&self) -> u64 {
        self.by_approval.load(Ordering::Relaxed)
    }

    /// Counts a disclosure that the state machine rejected because of a quota or for lack of a
    /// usable approval. Other rejections are not counted.
    pub(super) fn count_refused_disclosure(&self, rejection: &Rejection) {
        match rejection {
            Rejection::QuotaExceeded { .. } => self.over_quota.fetch_add(1, Ordering::Relaxed),
            Rejection::ApprovalRequired
            | Rejection::ApprovalUnusable(_)
            | Rejection::ApprovalExpired(_)
            | Rejection::ApproverRevoked(_) => self.unapproved.fetch_add(1, Ordering::Relaxed),
            _ => 0,
        };
    }

    /// Returns the number of refusals that this node has counted for auditing since startup, such
    /// as calls without a grant, with invalid credentials or over a rate limit.
    pub fn refusals(&self) -> u64 {
        self.refusals.load(Ordering::Relaxed)
    }

    /// Returns the number of stored keys that self-tests have tried to decrypt since startup.
    pub fn self_tested_keys(&self) -> u64 {
        self.self_tested.load(Ordering::Relaxed)
    }

    /// Returns true if the last self-test found a damaged key, or the escrow key failed it.
    pub fn self_test_failed(&self) -> bool {
        self.self_test_failed.load(Ordering::Relaxed)
    }

    /// Returns the number of volumes' newest keys in the last self-test that were already
    /// undecryptable when they were received.
    pub fn invalid_keys(&self) -> u64 {
        self.invalid_keys.load(Ordering::Relaxed)
    }

    /// Returns the number of superseded keys that failed the last self-test.
    pub fn replaced_keys_failed(&self) -> u64 {
        self.replaced_keys_failed.load(Ordering::Relaxed)
    }

    pub(super) fn record_self_test(&self, test: &SelfTest) {
        self.self_tested.fetch_add(test.tested, Ordering::Relaxed);
        self.self_test_failed.store(!test.passed(), Ordering::Relaxed);

        let invalid = test.failed.len().saturating_sub(test.damaged.len());
        self.invalid_keys.store(invalid as u64, Ordering::Relaxed);
        let replaced = test.replaced_failed.len() as u64;
        self.replaced_keys_failed.store(replaced, Ordering::Relaxed);
    }

    /// Returns the number of devices that this node has enrolled since startup.
    pub fn enrolments(&self) -> u64 {
        self.enrolments.load(Ordering::Relaxed)
    }

    /// Returns the number of enrolments and renewals refused since startup.
    pub fn enrolments_refused(&self) -> u64 {
        self.enrolments_refused.load(Ordering::Relaxed)
    }

    /// Returns the number of device certificates that this node has renewed since startup.
    pub fn renewals(&self) -> u64 {
        self.renewals.load(Ordering::Relaxed)
    }

    /// Returns how many times this node has sent the root key to another node since startup.
    pub fn root_keys_given(&self) -> u64 {
        self.root_keys_given.load(Ordering::Relaxed)
    }

    pub(super) fn count_root_key_given(&self) {
        self.root_keys_given.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn count_refusal(&self) {
        self.refusals.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn count_enrolment(&self) {
        self.enrolments.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn count_refused_enrolment(&self) {
        self.enrolments_refused.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn count_renewal(&self) {
        self.renewals.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn count_disclosure(&self, by_approval: bool) {
        self.disclosures.fetch_add(1, Ordering::Relaxed);
        self.by_approval.fetch_add(by_approval.into(), Ordering::Relaxed);
    }
}

/// The result of a self-test of stored keys.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SelfTest {
    /// Number of volumes' newest keys that the self-test tried to decrypt, successfully or not.
    pub tested: u64,
    /// The first eight digits of the id of each volume's newest key that failed to decrypt in the
    /// self-test.
    pub failed: Vec<String>,
    /// The keys in `failed` whose failure cannot be blamed on the device that sent them.
    pub damaged: Vec<String>,
    /// The host name and the id of each device whose newest key was received undecryptable.
    pub devices: Vec<String>,
    /// The first eight digits of the id of each superseded key that failed to decrypt in the
    /// self-test.
    pub replaced_failed: Vec<String>,
    /// True if data encrypted to the escrow key that this node publishes can be decrypted.
    pub escrow_key_opens: bool,
}

impl SelfTest {
    /// Returns true if the self-test passed: the escrow key works and no tested newest key is
    /// damaged. Superseded keys, and keys that were received undecryptable, do not count.
    pub fn passed(&self) -> bool {
        self.damaged.is_empty() && self.escrow_key_opens
    }
}
