//! Samples each server's status once a second, and detects unexpected exits.

use std::sync::Arc;
use std::time::Duration;

use holdfast_client::Client;
use tokio::task::JoinSet;

use crate::env::{Server, World};
use crate::history::{Event, Finding, NodeStatus, Sample};
use crate::recorder::Recorder;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks whether a server has exited.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The sampling tasks, which stop when this is dropped.
pub(crate) struct Sampler(JoinSet<()>);

impl Sampler {
    pub(crate) fn abort(mut self) {
        self.0.abort_all();
    }
}

/// Starts sampling all servers.
pub(crate) fn start(world: &Arc<World>, recorder: &Arc<Recorder>) -> anyhow::Result<Sampler> {
    let mut tasks = JoinSet::new();
    for (index, server) in world.servers().iter().enumerate() {
        // Use one client per server, so that a hung server does not delay the others.
        let client = world.administrator_of(server)?;
        let world = Arc::clone(world);
        let recorder = Arc::clone(recorder);
        tasks.spawn(async move {
            let mut tick = tokio::time::interval(SAMPLE_INTERVAL);
            tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            loop {
                tick.tick().await;
                if let Some(server) = world.servers().get(index) {
                    let sample = take_sample(server, &client, &recorder).await;
                    recorder.record(&Event::Sample(sample));
                }
            }
        });
    }

    let world = Arc::clone(world);
    let recorder = Arc::clone(recorder);
    tasks.spawn(async move {
        loop {
            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
            for server in world.servers().iter().filter(|server| !server.at_risk()) {
                check_unexpected_exit(server, &world, &recorder).await;
            }
        }
    });

    Ok(Sampler(tasks))
}

async fn take_sample(server: &Server, client: &Client, recorder: &Recorder) -> Sample {
    let node = server.id();
    let usage = server.usage();
    let status = client.status().await.ok();
    // Discard the status if the server was replaced during the call, because it then belongs to
    // another node ID.
    let node_status = status.as_ref().and_then(crate::env::own_status).filter(|node_status| {
        node_status.node.as_ref().is_some_and(|member| member.node_id == node)
    });

    Sample {
        at: recorder.now(),
        node,
        status: node_status.map(|node_status| NodeStatus {
            term: node_status.term,
            copied: node_status.copied,
            leads: node_status.role == crate::env::LEADER,
            leader: status.as_ref().map_or(0, |status| status.leader_id),
            last_log: node_status.last_log_index,
            applied: node_status.applied_index,
            digest: hex::encode(&node_status.state_digest),
            divergence: node_status.divergence.clone(),
        }),
        rss: usage.map(|usage| usage.rss),
        descriptors: usage.map(|usage| usage.descriptors),
    }
}

/// Records an anomaly if a server exited while no fault was acting on it, and restarts the server.
async fn check_unexpected_exit(server: &Server, world: &World, recorder: &Recorder) {
    let Ok(Some(status)) = server.ended().await else { return };

    // Check again: a fault may have marked the server after the caller's check.
    if server.at_risk() {
        return;
    }

    let description =
        format!("node {} exited unexpectedly ({status}): {}", server.id(), server.last_line());
    tracing::error!("{description}");
    let finding =
        Finding { at: recorder.now(), checker: "panic".to_owned(), bad: true, what: description };
    recorder.record(&Event::Finding(finding));

    if let Err(error) = world.start(server).await {
        tracing::error!("{error:#}");
    }
}
