//! Membership changes and leadership transfers through the public API. Each is recorded in the
//! history with its expected result.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use holdfast_client::{Client, ClientError};
use holdfast_core::domain::NodeId;
use holdfast_proto::v1;

use super::pki::ADMINISTRATOR;
use super::server::Server;
use super::world::World;
use crate::history::{Change, ChangeEvent, Event, Expect, Members};

/// Time a change may take with at most one faulty server.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time a promotion may take after the new server last made progress in catching up. The duration
/// of the copy itself depends on the data and on the link.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(90);
/// Time after which a promotion fails despite progress, because the new server may never catch up.
pub(crate) const MAX_PROMOTION_TIME: Duration = Duration::from_mins(45);
/// Interval between measurements of a new server's progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// Number of entries by which a new server may lag behind when it has caught up.
const CAUGHT_UP_ENTRIES: u64 = 200;
/// Time to wait for a change that cannot succeed.
const NO_QUORUM_TIMEOUT: Duration = Duration::from_secs(8);
/// Delay before a change is retried.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Time for all servers of a healthy cluster to agree on the membership.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// A server's role in the cluster membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberState {
    /// Not a member.
    Absent,
    Learner,
    Voter,
}

/// The node IDs of a replaced server and of its successor.
#[derive(Debug, Clone, Copy)]
pub struct Replacement {
    pub old: u64,
    pub new: u64,
}

fn spec(server: &Server) -> v1::NodeSpec {
    v1::NodeSpec {
        node_id: server.id(),
        client_address: server.addresses.client.clone(),
        peer_address: server.addresses.peer.clone(),
    }
}

/// Returns the expected result of a change while a majority is healthy.
fn expectation(change: Change) -> Expect {
    let within =
        if matches!(change, Change::Promote(_)) { PROMOTION_TIMEOUT } else { CHANGE_TIMEOUT };
    made_within(within)
}

fn made_within(limit: Duration) -> Expect {
    Expect::Made { within_ms: u64::try_from(limit.as_millis()).unwrap_or(u64::MAX) }
}

/// The position of a server that is catching up.
#[derive(Debug, Clone, Copy, PartialEq)]
struct CatchUpPosition {
    applied_index: u64,
    snapshot: Option<v1::IncomingSnapshot>,
}

impl CatchUpPosition {
    /// Returns `None` if the node is unreachable, or only follows the workload's new writes.
    fn of(status: &v1::GetStatusResponse, id: u64) -> Option<Self> {
        let furthest = status.members.iter().map(|member| member.applied_index).max()?;
        let learner = member(status, id).filter(|learner| learner.reachable)?;
        (learner.applied_index + CAUGHT_UP_ENTRIES < furthest).then_some(Self {
            applied_index: learner.applied_index,
            snapshot: learner.incoming_snapshot,
        })
    }
}

fn member(status: &v1::GetStatusResponse, id: u64) -> Option<&v1::MemberStatus> {
    status.members.iter().find(|member| member.node.as_ref().is_some_and(|node| node.node_id == id))
}

impl World {
    /// Retries a change that must succeed because a majority is healthy. Returns whether it was
    /// acknowledged.
    pub async fn change(&self, change: Change) -> anyhow::Result<bool> {
        self.request_change(change, expectation(change)).await
    }

    /// Requests a change that must fail because quorum is lost. Returns whether it was acknowledged
    /// anyway.
    pub async fn change_without_quorum(&self, change: Change) -> anyhow::Result<bool> {
        self.request_change(change, Expect::NotMade).await
    }

    async fn request_change(&self, change: Change, expect: Expect) -> anyhow::Result<bool> {
        let mut limit = match expect {
            Expect::Made { within_ms } => Duration::from_millis(within_ms),
            Expect::NotMade => NO_QUORUM_TIMEOUT,
        };

        let began = Instant::now();
        let mut attempts = 0_u32;
        let mut last_error = "there was no response".to_owned();

        let retries = async {
            loop {
                attempts += 1;
                // Use a new client for each attempt, as an operator's command does.
                let client =
                    self.client_at(&self.endpoints(), ADMINISTRATOR, Duration::from_secs(10))?;
                match self.send_change(&client, change).await {
                    Ok(()) => return anyhow::Ok(()),
                    Err(error) => last_error = error.to_string(),
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };
        let done = tokio::select! {
            acknowledged = retries => acknowledged.map(|()| true)?,
            () = self.wait_for_timeout(change, began, &mut limit) => false,
        };

        let failed = (!done).then_some(last_error);
        let expect = if expect == Expect::NotMade { expect } else { made_within(limit) };
        tracing::debug!("{change:?}: {failed:?} after {attempts} attempts, {:?}", began.elapsed());

        self.record(|recorder| {
            let at = recorder.at(began);
            let until = recorder.now();
            Event::Change(ChangeEvent { at, until, change, expect, attempts, failed })
        });
        Ok(done)
    }

    /// Waits until `limit` has passed since `began`. A promotion's progress extends the limit.
    async fn wait_for_timeout(&self, change: Change, began: Instant, limit: &mut Duration) {
        let Change::Promote(id) = change else { return tokio::time::sleep(*limit).await };

        let mut previous = None;
        while began.elapsed() < *limit {
            tokio::time::sleep(PROGRESS_INTERVAL).await;

            // A status that is unavailable shows no progress.
            let status = self.status(Duration::ZERO).await.ok();
            let position = status.and_then(|status| CatchUpPosition::of(&status, id));
            if position.is_some() && position != previous {
                tracing::debug!("node {id} is catching up: {position:?}");
                previous = position;
                *limit = (began.elapsed() + PROMOTION_TIMEOUT).min(MAX_PROMOTION_TIME);
            }
        }
    }

    async fn send_change(&self, client: &Client, change: Change) -> Result<(), ClientError> {
        match change {
            Change::AddLearner(id) => {
                let server = self.all().find(|server| server.id() == id);
                let node = server.map(spec).unwrap_or_default();
                client.add_learner(node).await.map(drop)
            }
            Change::Promote(id) => client.promote(NodeId::new(id)).await.map(drop),
            Change::Remove(id) => client.remove_node(NodeId::new(id)).await.map(drop),
            Change::Transfer(id) => {
                client.transfer_leadership(Some(NodeId::new(id))).await.map(drop)
            }
        }
    }

    /// Gives a host an empty disk and a new node ID, and starts its server, which is not yet a
    /// member.
    pub async fn reprovision(&self, server: &Server) -> anyhow::Result<u64> {
        let id = self.wipe(server).await?;
        self.start(server).await?;
        Ok(id)
    }

    /// Confirms a restore or a rollback with the root key.
    pub async fn confirm_restore(&self) -> anyhow::Result<()> {
        let root_key = self.credentials.root_key().display().to_string();
        self.holdfast(&["cluster", "confirm-restore", "--key-file", &root_key, "--yes"])
            .await
            .map(drop)
    }

    /// Runs a `holdfast backup` subcommand that needs the root key, and returns its JSON output.
    pub async fn backup_command(&self, args: &[&str]) -> anyhow::Result<serde_json::Value> {
        let root_key = self.credentials.root_key().display().to_string();
        let args = [&["backup"], args, &["--key-file", &root_key, "-o", "json"]].concat();
        Ok(serde_json::from_str(&self.holdfast(&args).await?)?)
    }

    /// Restores the cluster from a backup on a host with an empty disk and a new node ID.
    pub async fn restore(&self, server: &Server, backup: &Path) -> anyhow::Result<u64> {
        let old = self.ids();
        let id = self.wipe(server).await?;

        let [backup, config] =
            [backup.to_owned(), server.config_path()].map(|path| path.display().to_string());
        self.holdfast(&["backup", "restore", &backup, "--keep-node-id", "--config", &config])
            .await?;
        self.start(server).await?;

        let began = Instant::now();
        self.confirm_restore().await?;
        // This server is the restored cluster's only member.
        for change in old.into_iter().map(Change::Remove).chain([Change::Promote(id)]) {
            self.record(|recorder| {
                let at = recorder.at(began);
                let until = recorder.now();
                let expect = expectation(change);
                Event::Change(ChangeEvent { at, until, change, expect, attempts: 1, failed: None })
            });
        }

        self.holdfast(&["root-key", "unseal", "--auto"]).await?;
        Ok(id)
    }

    async fn wipe(&self, server: &Server) -> anyhow::Result<u64> {
        server.kill().await?;
        match &server.disk {
            Some(disk) => disk.replace().await?,
            None => match std::fs::remove_dir_all(server.data_dir()) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    return Err(error).context("a lost disk");
                }
                Ok(()) | Err(_) => {}
            },
        }

        let id = self.next_id.fetch_add(1, Ordering::SeqCst);
        server.id.store(id, Ordering::SeqCst);
        self.credentials.provision(server, &self.settings)?;
        Ok(id)
    }

    /// Adds a running server as a learner and promotes it. Returns whether both changes were
    /// acknowledged.
    pub async fn admit(&self, id: u64) -> anyhow::Result<bool> {
        Ok(self.change(Change::AddLearner(id)).await? && self.change(Change::Promote(id)).await?)
    }

    /// Replaces a permanently lost server with a new one that has an unused node ID and an empty
    /// disk.
    pub async fn replace(&self, server: &Server) -> anyhow::Result<Replacement> {
        let old = server.id();
        let new = self.reprovision(server).await?;
        let replaced = self.admit(new).await? && self.change(Change::Remove(old)).await?;
        anyhow::ensure!(replaced, "node {new} could not replace node {old}");
        Ok(Replacement { old, new })
    }

    /// Returns a node's role according to a status response.
    pub fn member_state(status: &v1::GetStatusResponse, id: u64) -> MemberState {
        match member(status, id) {
            None => MemberState::Absent,
            Some(member) if member.voter => MemberState::Voter,
            Some(_) => MemberState::Learner,
        }
    }

    /// Repairs the membership after changes that may have failed, so that it consists of exactly
    /// the hosts' servers.
    pub async fn repair_membership(&self) -> anyhow::Result<()> {
        for server in self.servers() {
            let id = server.id();
            let state = Self::member_state(&self.status(CHANGE_TIMEOUT).await?, id);
            let admitted = match state {
                MemberState::Voter => true,
                MemberState::Learner => self.change(Change::Promote(id)).await?,
                // A removed node never rejoins under its old ID.
                MemberState::Absent => {
                    server.set_at_risk(true);
                    let new = self.reprovision(server).await?;
                    self.admit(new).await?
                }
            };
            anyhow::ensure!(admitted, "host {} did not rejoin the cluster", server.host);
        }

        let spare = self.spare();
        let state = Self::member_state(&self.status(CHANGE_TIMEOUT).await?, spare.id());
        // Until its first use, the spare has the node ID that the first replacement receives.
        if state != MemberState::Absent && !self.ids().contains(&spare.id()) {
            let removed = self.change(Change::Remove(spare.id())).await?;
            anyhow::ensure!(removed, "node {} is still a member", spare.id());
        }

        spare.kill().await
    }

    /// Waits until all servers report the same membership, and records each server's report.
    pub async fn record_members(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
        let mut expected = self.ids();
        expected.sort_unstable();
        loop {
            let mut reports = Vec::new();
            for server in self.servers() {
                let status = self.administrator_of(server)?.status(false).await;
                reports.extend(status.ok().map(|status| members(server.id(), &status)));
            }

            let agreed = reports
                .iter()
                .all(|report| report.voters == expected && report.learners.is_empty());
            if (agreed && reports.len() == expected.len()) || Instant::now() >= deadline {
                for members in reports {
                    self.record(|recorder| {
                        Event::Members(Members { at: recorder.now(), ..members })
                    });
                }
                return Ok(());
            }

            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

fn members(by: u64, status: &v1::GetStatusResponse) -> Members {
    let node_ids = |voter: bool| {
        let members = status.members.iter().filter(|member| member.voter == voter);
        let mut ids: Vec<_> =
            members.filter_map(|member| Some(member.node.as_ref()?.node_id)).collect();
        ids.sort_unstable();
        ids
    };

    Members { at: 0, by, voters: node_ids(true), learners: node_ids(false) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn position(applied_index: u64, done_bytes: u64) -> Option<CatchUpPosition> {
        let leader = v1::MemberStatus { applied_index: 5000, ..Default::default() };
        let learner = v1::MemberStatus {
            node: Some(v1::NodeSpec { node_id: 4, ..Default::default() }),
            reachable: true,
            applied_index,
            incoming_snapshot: Some(v1::IncomingSnapshot { done_bytes, ..Default::default() }),
            ..Default::default()
        };

        let status = v1::GetStatusResponse { members: vec![leader, learner], ..Default::default() };
        CatchUpPosition::of(&status, 4)
    }

    #[test]
    fn only_catching_up_counts_as_progress_of_a_promotion() {
        assert_ne!(position(0, 100), position(0, 200));
        assert_ne!(position(1000, 0), position(2000, 0));
        assert_eq!(position(4990, 0), None);
    }
}
