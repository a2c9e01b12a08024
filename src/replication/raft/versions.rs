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

    /// Refuses a command that needs a newer version than the current state version, and names a
    /// member that blocks the upgrade.
    pub(super) async fn check_version(&self, command: &Bytes) -> Result<(), AttemptError> {
        let needs = codec::command_version(command).unwrap_or_default();
        if needs <= self.applied.version() {
            return Ok(());
        }
        Err(match self.member_without_support(needs).await {
            // The version was upgraded in the meantime.
            _ if needs <= self.applied.version() => AttemptError::NotProposed,
            Some(node) => AttemptError::Final(RaftError::Refused(Refusal::OldMember(node))),
            // The version is about to be upgraded.
            None => AttemptError::NotProposed,
        })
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
