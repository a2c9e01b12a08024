//! State version upgrades. The leader increments the version once all members support the next one,
//! and never proposes a command that needs a newer version than the current one.

use bytes::Bytes;
use holdfast_core::domain::{Actor, NodeId, RequestId};
use holdfast_state::{Command, CommandBody, StateVersion, codec};

use super::adapter::consensus::AttemptError;
use super::api::{Member, RaftError, Refusal};
use super::transport::link::LeaderLink;

impl LeaderLink {
    /// Increments the state version if all members support the next one.
    pub(crate) async fn try_upgrade_version(&self) {
        // Prevents a member that was not queried from joining in the meantime.
        let _one_at_a_time = self.membership_lock.lock().await;
        let next = self.applied.version().next();
        if self.member_without_support(next).await.is_some() {
            return;
        }
        let command = Command {
            salt: Default::default(),
            address: None,
            actor: Actor::Node(self.id()),
            certificate: None,
            claims: Default::default(),
            request_id: RequestId::new(holdfast_core::runtime::random_uuid()),
            time: self.time.now(),
            body: CommandBody::RaiseVersion(next),
        };
        // If the proposal fails, the current or next leader checks again.
        if self.propose_supported(codec::encode_command(&command)).await.is_ok() {
            tracing::info!(
                version = next.get(),
                "all members know the next version of the state: raising it"
            );
        }
    }

    /// Refuses a log entry at which a server would stop. The state version never decreases, so an
    /// entry that passes here also passes when it is applied.
    pub(crate) async fn check_entry(&self, entry: &Bytes) -> Result<(), AttemptError> {
        let active = self.applied.version();
        let Err(error) = codec::check_entry(entry, active) else { return Ok(()) };
        // A new leader may not have applied the entry with which its predecessor raised the version.
        let read = Box::pin(self.read_index_as_leader()).await.ok_or(AttemptError::NotProposed)?;
        let mut applied = self.applied.subscribe();
        let is_current = applied.wait_for(|applied| *applied >= Some(read.index)).await.is_ok();
        if !is_current || self.applied.version() != active {
            return Err(AttemptError::NotProposed);
        }
        let refusal = if error.is_newer() {
            Refusal::UpgradeUnfinished
        } else {
            tracing::warn!(%error, event = "raft.command_unreadable", "a command can't be decoded, and was not proposed");
            Refusal::Unreadable
        };
        Err(AttemptError::Final(RaftError::Refused(refusal)))
    }

    /// Returns a member that does not support `version`, or that does not respond.
    async fn member_without_support(&self, version: StateVersion) -> Option<NodeId> {
        let members: Vec<Member> = {
            let metrics = self.raft.current_metrics();
            metrics.membership_config.nodes().map(|(_, member)| member.clone()).collect()
        };
        let asked = members.iter().map(|member| async {
            let supported_version = if member.id == self.id() {
                self.applied.supported_version
            } else {
                super::health::status::query(&self.peers, member).await.ok()?.supported_version
            };
            (supported_version >= version).then_some(member.id)
        });
        let supporting = futures::future::join_all(asked).await;
        members.iter().map(|member| member.id).find(|id| !supporting.contains(&Some(*id)))
    }
}
