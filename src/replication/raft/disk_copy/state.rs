//! What a node may do after a start from a disk copy; see `rollback.rs` for the reasons.

use holdfast_proto::peer::v1::SurveyRequest;
use holdfast_state::{DiscardedLog, Position};
use parking_lot::Mutex;
use uuid::Uuid;

/// A node's knowledge of disk copies and rollbacks. It is kept only in memory.
#[derive(Default)]
pub(crate) struct DiskCopyState {
    /// `Some` from a start from a disk copy until the node has caught up with a leader.
    copy: Mutex<Option<Permissions>>,
    /// The last rollback that this node has appended to its log.
    pub(crate) appended: Mutex<Option<DiscardedLog>>,
    /// Held while this node carries out a rollback.
    pub(crate) rollback_lock: tokio::sync::Mutex<()>,
}

#[derive(Default, Clone, Copy)]
struct Permissions {
    /// The term of the rollback that this copy has joined. The copy votes only for logs that reach
    /// this term.
    rollback_term: Option<u64>,
    /// The first term whose leader the copy follows.
    follows_from: Option<u64>,
}

impl DiskCopyState {
    /// Records whether the node runs on a disk copy that has not caught up with a leader.
    pub(crate) fn set_copy(&self, is_copy: bool) {
        *self.copy.lock() = is_copy.then(Permissions::default);
    }

    /// Returns true if the node runs on a disk copy and has not caught up with a leader.
    pub(crate) fn is_copy(&self) -> bool {
        self.copy.lock().is_some()
    }

    /// Lets a copy take part in the history that begins with the rollback entry of `term`.
    pub(crate) fn join_rollback(&self, term: u64) {
        if let Some(copy) = self.copy.lock().as_mut()
            && copy.rollback_term < Some(term)
        {
            *copy = Permissions { rollback_term: Some(term), follows_from: Some(term) };
        }
    }

    /// Joins the rollback that a survey announces, if it is addressed to this node's `process`.
    pub(crate) fn on_survey(&self, request: &SurveyRequest, process: Uuid) {
        let announces_rollback = request.rollback_term != 0;
        if announces_rollback && request.process == process.as_bytes().as_slice() {
            self.join_rollback(request.rollback_term);
        }
    }

    /// Records that a quorum has acknowledged the leader of `term` since this node started.
    pub(crate) fn confirm_leader(&self, term: u64) {
        if let Some(copy) = self.copy.lock().as_mut() {
            copy.follows_from = Some(copy.follows_from.map_or(term, |from| from.min(term)));
        }
    }

    /// Returns true if the node may accept messages from the leader of `term`.
    pub(crate) fn may_follow(&self, term: u64) -> bool {
        self.copy.lock().is_none_or(|copy| copy.follows_from.is_some_and(|from| term >= from))
    }

    /// Returns true if the node may vote for a candidate whose log ends at `last`.
    pub(crate) fn may_vote_for(&self, last: Option<Position>) -> bool {
        let Some(copy) = *self.copy.lock() else { return true };
        let (Some(rollback_term), Some(last)) = (copy.rollback_term, last) else { return false };
        last.term >= rollback_term
    }
}
