//! The leader's checks that every member can apply what it proposes.

use bytes::Bytes;
use holdfast_core::domain::NodeId;
use holdfast_state::{StateVersion, codec};
use tokio::sync::MutexGuard;

use super::adapter::consensus::AttemptError;
use super::api::{Member, RaftError, Refusal};
use super::transport::link::LeaderLink;

impl LeaderLink {
    /// Refuses a log entry at which a server would stop. The state version never decreases, so an
    /// entry that passes here also passes when it is applied.
    ///
    /// If the entry raises the version, the caller holds the returned lock during the proposal, so
    /// that no server joins that was not asked.
    pub(crate) async fn check_entry(
        &self,
        entry: &Bytes,
    ) -> Result<Option<MutexGuard<'_, ()>>, AttemptError> {
        let active = self.applied.version();
        let error = match codec::check_entry(entry, active) {
            Ok(None) => return Ok(None),
            Ok(Some(raised)) => return Box::pin(self.confirm_support(raised)).await.map(Some),
            Err(error) => error,
        };

        // A new leader may not have applied the entry with which its predecessor raised the
        // version.
        let read = Box::pin(self.read_index_as_leader()).await.ok_or(AttemptError::NotProposed)?;
        let mut applied = self.applied.subscribe();
        let is_current = applied.wait_for(|applied| *applied >= Some(read.index)).await.is_ok();
        if !is_current || self.applied.version() != active {
            return Err(AttemptError::NotProposed);
        }

        let refusal = if error.is_newer() {
            Refusal::UpgradeUnfinished
        } else {
            tracing::warn!(
                %error,
                event = "raft.command_unreadable",
                "a command can't be decoded, and was not proposed"
            );
            Refusal::Unreadable
        };
        Err(AttemptError::Final(RaftError::Refused(refusal)))
    }

    /// Locks the membership, and fails unless every member confirms now that it supports `version`.
    async fn confirm_support(
        &self,
        version: StateVersion,
    ) -> Result<MutexGuard<'_, ()>, AttemptError> {
        // The proposal is retried instead of waiting, because its clock reading would become stale.
        let no_joins = self.membership_lock.try_lock().map_err(|_| AttemptError::NotProposed)?;

        let term = || self.raft.current_metrics().current_term;
        let initial_term = term();
        match self.member_without_support(version).await {
            Some(node) => Err(AttemptError::Final(RaftError::Refused(Refusal::OldMember(node)))),
            // Another leader may have added a member in the meantime.
            None if term() != initial_term => Err(AttemptError::NotProposed),
            None => Ok(no_joins),
        }
    }

    /// Returns a voter or a learner that does not support `version`, or that does not respond.
    async fn member_without_support(&self, version: StateVersion) -> Option<NodeId> {
        let members: Vec<Member> = {
            let metrics = self.raft.current_metrics();
            metrics.membership_config.nodes().map(|(_, member)| member.clone()).collect()
        };

        let queries = members.iter().map(|member| async {
            let supported_version = if member.id == self.id() {
                self.applied.supported_version
            } else {
                super::health::status::query(&self.peers, member).await.ok()?.supported_version
            };
            (supported_version >= version).then_some(member.id)
        });
        let supporting = futures::future::join_all(queries).await;

        members.iter().map(|member| member.id).find(|id| !supporting.contains(&Some(*id)))
    }
}
