//! What use cases count, for metrics.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use holdfast_state::Rejection;

/// Numbers that use cases count, for metrics.
#[derive(Debug, Default)]
pub struct Counters {
    disclosures: AtomicU64,
    over_quota: AtomicU64,
    unapproved: AtomicU64,
    by_approval: AtomicU64,
    refusals: AtomicU64,
    self_tested: AtomicU64,
    self_test_failed: AtomicBool,
    replaced_keys_failed: AtomicU64,
    enrolments: AtomicU64,
    enrolments_again: AtomicU64,
    enrolments_refused: AtomicU64,
    renewals: AtomicU64,
    root_keys_given: AtomicU64,
}

impl Counters {
    /// Keys that were opened since the start.
    pub fn disclosures(&self) -> u64 {
        self.disclosures.load(Ordering::Relaxed)
    }

    /// Disclosures that this node was refused for a quota since the start.
    pub fn over_quota(&self) -> u64 {
        self.over_quota.load(Ordering::Relaxed)
    }

    /// Disclosures that this node was refused for want of an approval since the start.
    pub fn unapproved(&self) -> u64 {
        self.unapproved.load(Ordering::Relaxed)
    }

    /// Keys that were opened by an approval since the start.
    pub fn by_approval(&self) -> u64 {
        self.by_approval.load(Ordering::Relaxed)
    }

    /// Counts a disclosure that apply refused.
    pub(super) fn disclosure_refused(&self, why: &Rejection) {
        match why {
            Rejection::QuotaExceeded { .. } => self.over_quota.fetch_add(1, Ordering::Relaxed),
            Rejection::ApprovalRequired
            | Rejection::ApprovalUnusable(_)
            | Rejection::ApprovalExpired(_)
            | Rejection::ApproverRevoked(_) => self.unapproved.fetch_add(1, Ordering::Relaxed),
            _ => 0,
        };
    }

    /// Refusals for want of a grant since the start.
    pub fn refusals(&self) -> u64 {
        self.refusals.load(Ordering::Relaxed)
    }

    /// Stored keys that were opened to see whether they open, since the start.
    pub fn self_tested_keys(&self) -> u64 {
        self.self_tested.load(Ordering::Relaxed)
    }

    /// Whether a volume's newest key or the escrow key did not open at the last test of itself.
    pub fn self_test_failed(&self) -> bool {
        self.self_test_failed.load(Ordering::Relaxed)
    }

    /// Keys that did not open at the last test of itself, and that others have replaced.
    pub fn replaced_keys_failed(&self) -> u64 {
        self.replaced_keys_failed.load(Ordering::Relaxed)
    }

    pub(super) fn self_tested(&self, test: &SelfTest) {
        self.self_tested.fetch_add(test.tested, Ordering::Relaxed);
        self.self_test_failed.store(!test.passed(), Ordering::Relaxed);
        let replaced = u64::try_from(test.replaced_failed.len()).unwrap_or(u64::MAX);
        self.replaced_keys_failed.store(replaced, Ordering::Relaxed);
    }

    /// Devices that this node enrolled since the start.
    pub fn enrolments(&self) -> u64 {
        self.enrolments.load(Ordering::Relaxed)
    }

    /// Those among them that had enrolled before.
    pub fn enrolments_again(&self) -> u64 {
        self.enrolments_again.load(Ordering::Relaxed)
    }

    /// Enrolments and renewals that were refused since the start.
    pub fn enrolments_refused(&self) -> u64 {
        self.enrolments_refused.load(Ordering::Relaxed)
    }

    /// Certificates of devices that this node renewed since the start.
    pub fn renewals(&self) -> u64 {
        self.renewals.load(Ordering::Relaxed)
    }

    /// Times that this node gave the root key to another one since the start.
    pub fn root_keys_given(&self) -> u64 {
        self.root_keys_given.load(Ordering::Relaxed)
    }

    pub(super) fn root_key_given(&self) {
        self.root_keys_given.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn refused(&self) {
        self.refusals.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn enrolled(&self, again: bool) {
        self.enrolments.fetch_add(1, Ordering::Relaxed);
        self.enrolments_again.fetch_add(again.into(), Ordering::Relaxed);
    }

    pub(super) fn enrolment_refused(&self) {
        self.enrolments_refused.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn renewed(&self) {
        self.renewals.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn disclosed(&self, by_approval: bool) {
        self.disclosures.fetch_add(1, Ordering::Relaxed);
        self.by_approval.fetch_add(by_approval.into(), Ordering::Relaxed);
    }
}

/// What a test of stored keys found.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SelfTest {
    /// Newest keys of volumes that were opened or could not be.
    pub tested: u64,
    /// First eight digits of the ids of those that don't open.
    pub failed: Vec<String>,
    /// The same of keys that others have replaced.
    pub replaced_failed: Vec<String>,
    /// Whether what is sealed to the escrow key that this node gives out opens.
    pub escrow_key_opens: bool,
}

impl SelfTest {
    /// Whether everything opens that is needed.
    pub fn passed(&self) -> bool {
        self.failed.is_empty() && self.escrow_key_opens
    }
}
