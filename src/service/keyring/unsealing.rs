//! The key shares that a node has received so far. They are kept only in memory, and only briefly:
//! they are wiped once they have unsealed the node, when the cluster is sealed or its root key is
//! split again, and when no further share arrives in time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_core::crypto::{CryptoError, RootKey, Share};
use holdfast_core::domain::{ClusterId, RequestId, ShareSet};
use tokio::time::Instant;

use crate::Sealing;
use crate::error::{ShareError, ShareErrorKind};

/// How long a node keeps submitted shares of the root key in memory after the most recent one.
pub const KEY_SHARE_TTL: Duration = Duration::from_secs(900);

/// The shares of the root key that this node has received so far, all from one share set.
pub(crate) struct CollectedShares {
    set: ShareSet,
    /// The cluster's seal count when the first key share was submitted. The shares expire if it
    /// changes.
    seals: u64,
    /// The received key shares by number.
    shares: BTreeMap<u8, SubmittedShare>,
    /// When the last new share arrived.
    last: Instant,
}

/// A key share, with the id of the request that submitted it.
struct SubmittedShare {
    share: Share,
    request_id: RequestId,
}

/// The result of submitting a share of the root key: more are needed, or the key was combined.
pub(crate) enum ShareStep {
    /// More key shares are needed to reach the threshold. Holds the number received so far.
    More(u8),
    /// The threshold is reached. Holds the combined root key and the numbers of the shares.
    Enough(Arc<RootKey>, Vec<u8>),
}

/// The cluster and share set that a share must belong to, and the current seal count.
#[derive(Clone, Copy)]
pub(crate) struct ExpectedShares {
    pub(crate) cluster: ClusterId,
    pub(crate) set: ShareSet,
    pub(crate) seals: u64,
}

impl Sealing {
    /// Returns the number of key shares of `set` that this node has received so far.
    pub fn shares_given(&self, set: ShareSet) -> u8 {
        let progress = self.progress.lock();
        progress.as_ref().filter(|collected| collected.set == set).map_or(0, CollectedShares::given)
    }

    /// Wipes the collected key shares if they have expired or the cluster has been sealed since.
    pub(crate) fn wipe_expired_shares(&self, seals: u64) {
        let mut progress = self.progress.lock();
        if progress.as_ref().is_some_and(|collected| collected.is_expired(seals)) {
            *progress = None;
        }
    }

    /// Wipes all collected key shares.
    pub(crate) fn wipe_shares(&self) {
        *self.progress.lock() = None;
    }

    /// Adds a key share whose label has passed [`ExpectedShares::check`], and combines the root key
    /// once the threshold is reached. A repeated request does not count as a second share.
    ///
    /// # Errors
    /// Fails if the share was already submitted or is inconsistent with the others. Earlier shares
    /// are kept.
    pub(crate) fn add_share(
        &self,
        share: Share,
        request_id: RequestId,
        expected: ExpectedShares,
    ) -> Result<ShareStep, ShareError> {
        let mut slot = self.progress.lock();
        let progress = match &mut *slot {
            Some(collected) if collected.is_current(expected) => collected,
            other => other.insert(CollectedShares {
                set: expected.set,
                seals: expected.seals,
                shares: BTreeMap::new(),
                last: Instant::now(),
            }),
        };

        let number = share.label().number;
        match progress.shares.get(&number) {
            Some(submitted) if submitted.request_id == request_id => {}
            // The threshold is reached but the node is still sealed, so the earlier attempt to
            // audit the unsealing has failed. Accept the duplicate share as a retry, because its
            // holder may be the only share holder who is still present.
            Some(_) if progress.given() >= expected.set.threshold() => {}
            Some(_) => {
                let message = format!(
                    "share {number} was given already; this server has {} of the {} that it takes",
                    progress.given(),
                    expected.set.threshold()
                );
                return Err(ShareError::new(ShareErrorKind::Repeated, message));
            }
            None => {
                progress.shares.insert(number, SubmittedShare { share, request_id });
                // Only a new share extends the timeout, because anybody can make up a duplicate.
                progress.last = Instant::now();
            }
        }

        if progress.given() < expected.set.threshold() {
            return Ok(ShareStep::More(progress.given()));
        }
        progress
            .combine()
            .map_err(|error| ShareError::new(ShareErrorKind::Forged, error.to_string()))
    }
}

impl CollectedShares {
    fn given(&self) -> u8 {
        // There are never more than `limits::MAX_KEY_SHARES` shares.
        u8::try_from(self.shares.len()).unwrap_or(u8::MAX)
    }

    fn is_current(&self, expected: ExpectedShares) -> bool {
        self.set == expected.set && !self.is_expired(expected.seals)
    }

    fn is_expired(&self, seals: u64) -> bool {
        self.seals != seals || self.last.elapsed() > KEY_SHARE_TTL
    }

    fn combine(&self) -> Result<ShareStep, CryptoError> {
        let shares: Vec<&Share> = self.shares.values().map(|submitted| &submitted.share).collect();
        let root = Share::combine(&shares)?;
        Ok(ShareStep::Enough(Arc::new(root), self.shares.keys().copied().collect()))
    }
}

impl ExpectedShares {
    /// Checks that the label of `share` names this cluster and the current share set.
    ///
    /// # Errors
    /// Fails if the share belongs to another cluster or another share set.
    pub(crate) fn check(&self, share: &Share) -> Result<(), ShareError> {
        let label = share.label();
        if label.cluster != self.cluster {
            let message = format!(
                "share {} is from cluster {}, and this is cluster {}",
                label.number, label.cluster, self.cluster
            );
            return Err(ShareError::new(ShareErrorKind::OtherCluster, message));
        }

        if label.set != self.set {
            let message = format!(
                "share {} is from set {}, and the valid shares are from set {}: the root key was \
                 split again since",
                label.number,
                label.set.id(),
                self.set.id()
            );
            return Err(ShareError::new(ShareErrorKind::OtherSet, message));
        }

        Ok(())
    }
}
