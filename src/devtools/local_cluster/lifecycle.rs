//! Starting, stopping and killing the servers of a local cluster.

use holdfast_client::ErrorReason;
use tokio::time::Instant;

use super::conditions::{http_get, timeout, wait_for};
use super::error::LocalError;
use super::{LocalCluster, LocalNode, POLL_INTERVAL, START_TIMEOUT, administrator, ago, ports};

impl LocalCluster {
    /// Starts a node and waits until it listens.
    pub async fn start_node(&mut self, id: u64) -> Result<(), LocalError> {
        let binary = self.options.binary.clone();
        let node = self.node_mut(id)?;
        ports::check(node.ports())?;
        node.spawn(&binary)?;
        self.wait_live(id).await
    }

    /// Starts a node without waiting for it, for cases in which it may refuse to start.
    pub fn spawn_node(&mut self, id: u64) -> Result<(), LocalError> {
        let binary = self.options.binary.clone();
        self.node_mut(id)?.spawn(&binary)
    }

    /// Waits until a started node listens.
    pub async fn wait_live(&mut self, id: u64) -> Result<(), LocalError> {
        let node = self.node_mut(id)?;
        let address = node.ports().http_address();
        let deadline = Instant::now().checked_add(START_TIMEOUT);

        loop {
            node.check_running()?;
            if http_get(&address, "/livez").await.is_ok_and(|response| response.status == 200) {
                return Ok(());
            }

            if deadline.is_none_or(|deadline| Instant::now() >= deadline) {
                let condition = format!("node {id} listens");
                return Err(timeout(condition, START_TIMEOUT, String::new()));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Starts all nodes, initialises the cluster if it is new, and waits until all members are
    /// healthy.
    pub async fn start(&mut self) -> Result<(), LocalError> {
        self.start_nodes().await?;
        self.ensure_initialised().await?;
        self.wait_healthy(START_TIMEOUT).await?;
        Ok(())
    }

    /// Starts all nodes and waits until they listen.
    pub async fn start_nodes(&mut self) -> Result<(), LocalError> {
        let binary = self.options.binary.clone();
        for node in &self.nodes {
            ports::check(node.ports())?;
        }

        for node in &mut self.nodes {
            node.spawn(&binary)?;
        }

        let ids: Vec<_> = self.nodes.iter().map(LocalNode::id).collect();
        for id in ids {
            self.wait_live(id).await?;
        }
        Ok(())
    }

    /// Initialises the cluster from all nodes, which must be running and empty. Does nothing if it
    /// is already initialised.
    pub async fn ensure_initialised(&mut self) -> Result<(), LocalError> {
        if self.description.initialised {
            return Ok(());
        }

        let signer = self.pki.signer(ago(self.backdate_ms))?;
        let nodes =
            self.nodes.iter().map(|node| self.spec(node.id())).collect::<Result<Vec<_>, _>>()?;
        let client = self.administrator()?;
        let admin = administrator()?;

        // The outer `Err` makes `wait_for` try again. `Ok(Err(..))` is a failure that ends the
        // wait.
        wait_for("the servers reach each other", START_TIMEOUT, || async {
            match client.init_cluster(nodes.clone(), &admin, &signer).await {
                Ok(_) => Ok(Ok(())),
                // An earlier start initialised the cluster, but was killed before it recorded that.
                Err(error) if error.has_reason(ErrorReason::ClusterAlreadyInitialised) => {
                    Ok(Ok(()))
                }
                // The servers are running, but on a busy machine one may respond slowly. Nothing
                // has changed yet, so retry.
                Err(error) if error.has_reason(ErrorReason::NodeNotReady) => Err(error.to_string()),
                Err(error) => Ok(Err(error)),
            }
        })
        .await??;

        if !self.settings.is_empty() {
            // The problems that the servers report are ignored. A server that is still sealed
            // cannot apply secret settings yet, but does so a moment later.
            self.set_settings(&self.settings).await?;
        }

        self.description.initialised = true;
        self.save()
    }

    /// Checks that no node has exited unexpectedly.
    pub fn check_running(&mut self) -> Result<(), LocalError> {
        self.nodes.iter_mut().try_for_each(LocalNode::check_running)
    }

    /// Kills a node with SIGKILL.
    pub async fn kill_node(&mut self, id: u64) -> Result<(), LocalError> {
        self.node_mut(id)?.kill().await
    }

    /// Stops a node with SIGTERM and waits until it has exited successfully.
    pub async fn stop_node(&mut self, id: u64) -> Result<(), LocalError> {
        let node = self.node_mut(id)?;
        node.request_stop()?;
        node.wait_stopped().await
    }

    /// Stops all running nodes concurrently.
    pub async fn stop(&mut self) -> Result<(), LocalError> {
        // Every node is asked to stop and is awaited, even after an error. The first error is
        // returned.
        let mut result = Ok(());
        for node in &self.nodes {
            let request = node.request_stop();
            result = result.and(request);
        }

        for node in &mut self.nodes {
            let shutdown = node.wait_stopped().await;
            result = result.and(shutdown);
        }
        result
    }
}
