//! Shares that a node was given so far. They are in its memory only, and not for long: they are wiped once they are enough,
//! when the cluster is sealed or its root key split anew, and when nobody goes on.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_core::crypto::{CryptoError, RootKey, Share};
use holdfast_core::domain::{ClusterId, RequestId, ShareSet};
use tokio::time::Instant;

use super::Sealing;
use super::error::{Misfit, Unfit};

/// How long shares are kept after the last one was given.
pub const SHARES_KEPT: Duration = Duration::from_secs(900);

/// Shares of one splitting.
pub(super) struct Progress {
    set: ShareSet,
    /// How often the cluster had been sealed when the first one was given.
    seals: u64,
    /// By their numbers, each with the request that brought it.
    shares: BTreeMap<u8, (Share, RequestId)>,
    last: Instant,
}

/// What a share led to.
pub(super) enum Step {
    /// More are needed: how many there are now.
    More(u8),
    /// They are enough: what they give, and their numbers.
    Enough(Arc<RootKey>, Vec<u8>),
}

/// What a splitting a share has to be of, and when.
#[derive(Clone, Copy)]
pub(super) struct Wanted {
    pub(super) cluster: ClusterId,
    pub(super) set: ShareSet,
    pub(super) seals: u64,
}

impl Sealing {
    /// How many shares of a splitting were given so far.
    pub fn shares_given(&self, set: ShareSet) -> u8 {
        let progress = self.progress.lock();
        progress.as_ref().filter(|begun| begun.set == set).map_or(0, Progress::given)
    }

    /// Wipes shares that count no more.
    pub(super) fn forget_old_shares(&self, seals: u64) {
        let mut progress = self.progress.lock();
        if progress.as_ref().is_some_and(|begun| begun.is_over(seals)) {
            *progress = None;
        }
    }

    /// Wipes all shares: one of them is not what it says.
    pub(super) fn forget_shares(&self) {
        *self.progress.lock() = None;
    }

    /// Takes a share in whose label is the wanted one ([`Wanted::check`]). The same request again is no second share.
    ///
    /// # Errors
    /// If it is there already, or doesn't fit the others. What was given before stays.
    pub(super) fn take_share(
        &self,
        share: Share,
        request_id: RequestId,
        wanted: Wanted,
    ) -> Result<Step, Misfit> {
        let mut slot = self.progress.lock();
        let current = |begun: &Progress| begun.set == wanted.set && !begun.is_over(wanted.seals);
        let progress = match &mut *slot {
            Some(begun) if current(begun) => begun,
            other => other.insert(Progress {
                set: wanted.set,
                seals: wanted.seals,
                shares: BTreeMap::new(),
                last: Instant::now(),
            }),
        };
        let number = share.label().number;
        match progress.shares.get(&number) {
            Some((_, known)) if *known == request_id => {}
            // There are enough, and still it is sealed: that could not be recorded. Whoever comes again may be the only one there.
            Some(_) if progress.given() >= wanted.set.threshold() => {}
            Some(_) => {
                let what = format!(
                    "share {number} was given already; this server has {} of the {} that it takes",
                    progress.given(),
                    wanted.set.threshold()
                );
                return Err(Misfit::new(Unfit::Repeated, what));
            }
            None => {
                progress.shares.insert(number, (share, request_id));
            }
        }
        progress.last = Instant::now();
        if progress.given() < wanted.set.threshold() {
            return Ok(Step::More(progress.given()));
        }
        progress.combine().map_err(|error| Misfit::new(Unfit::Forged, error.to_string()))
    }
}

impl Progress {
    fn given(&self) -> u8 {
        // There are never more than `limits::KEY_SHARES`.
        u8::try_from(self.shares.len()).unwrap_or(u8::MAX)
    }

    fn is_over(&self, seals: u64) -> bool {
        self.seals != seals || self.last.elapsed() > SHARES_KEPT
    }

    fn combine(&self) -> Result<Step, CryptoError> {
        let shares: Vec<&Share> = self.shares.values().map(|(share, _)| share).collect();
        let root = Share::combine(&shares)?;
        Ok(Step::Enough(Arc::new(root), self.shares.keys().copied().collect()))
    }
}

impl Wanted {
    /// Whether a share says that it is one of those that count.
    ///
    /// # Errors
    /// If it is of another cluster, or of another splitting.
    pub(super) fn check(&self, share: &Share) -> Result<(), Misfit> {
        let label = share.label();
        if label.cluster != self.cluster {
            let what = format!(
                "share {} is from cluster {}, and this is cluster {}",
                label.number, label.cluster, self.cluster
            );
            return Err(Misfit::new(Unfit::OtherCluster, what));
        }
        if label.set != self.set {
            let what = format!(
                "share {} is from set {}, and the valid shares are from set {}: the root key was split again since",
                label.number,
                label.set.id(),
                self.set.id()
            );
            return Err(Misfit::new(Unfit::OtherSet, what));
        }
        Ok(())
    }
}
