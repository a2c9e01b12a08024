//! The state's version: the leader raises it once all members know the next one, and proposes nothing that needs a newer one.

use bytes::Bytes;
use holdfast_core::domain::{Actor, NodeId, RequestId};
use holdfast_state::{Command, CommandBody, StateVersion, codec};

use super::adapter::consensus::Miss;
use super::api::{Member, RaftError, Refusal};
use super::link::LeaderLink;

impl LeaderLink {
    /// Raises the version by one if all members know the next one.
    pub(crate) async fn raise(&self) {
        // Nobody joins meanwhile who was not asked.
        let _one_at_a_time = self.changing.lock().await;
        let next = self.applied.version().next();
        if self.who_lacks(next).await.is_some() {
            return;
        }
        let command = Command {
            address: None,
            actor: Actor::Node(self.id()),
            certificate: None,
            roles: Default::default(),
            request_id: RequestId::new(holdfast_core::runtime::draw_uuid()),
            time: self.time.now(),
            body: CommandBody::RaiseVersion(next),
        };
        // Without an answer, whoever leads next looks again.
        if self.propose_known(codec::encode_command(&command)).await.is_ok() {
            tracing::info!(
                version = next.get(),
                "all members know the next version of the state: raising it"
            );
        }
    }

    /// Refuses a command that needs a newer version than the state has, and names a member that holds the upgrade up.
    pub(super) async fn check_version(&self, command: &Bytes) -> Result<(), Miss> {
        let needs = codec::command_version(command).unwrap_or_default();
        if needs <= self.applied.version() {
            return Ok(());
        }
        Err(match self.who_lacks(needs).await {
            // It has risen meanwhile.
            _ if needs <= self.applied.version() => Miss::NotProposed,
            Some(node) => Miss::Final(RaftError::Refused(Refusal::OldMember(node))),
            // It is about to be raised.
            None => Miss::NotProposed,
        })
    }

    /// A member that does not know a version of the state, or does not say so.
    async fn who_lacks(&self, version: StateVersion) -> Option<NodeId> {
        let members: Vec<Member> = {
            let metrics = self.raft.now();
            metrics.membership_config.nodes().map(|(_, member)| member.clone()).collect()
        };
        let asked = members.iter().map(|member| async {
            let knows = if member.id == self.id() {
                self.applied.knows
            } else {
                super::status::ask(&self.peers, member).await.ok()?.knows
            };
            (knows >= version).then_some(member.id)
        });
        let know = futures::future::join_all(asked).await;
        members.iter().map(|member| member.id).find(|id| !know.contains(&Some(*id)))
    }
}
