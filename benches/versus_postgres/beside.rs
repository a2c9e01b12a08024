//! What reports cost the devices that escrow their keys at the same time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use holdfast_client::Client;
use holdfast_core::domain::DeviceId;
use holdfast_proto::v1;
use tokio::task::JoinSet;
use tokio::time::interval;

use crate::holdfast::Holdfast;
use crate::steady;

/// Between two reports of devices: a million devices that report every 90 minutes.
const REPORTS: Duration = Duration::from_micros(5400);

/// How long 99 of 100 escrows take at most; beside devices that report and one query after the other, if there are any. And how many of
/// those were answered a second.
pub(crate) async fn p99(
    holdfast: &Holdfast,
    seconds: u64,
    queries: Vec<v1::RunReportRequest>,
) -> Result<(Duration, u64)> {
    let (mut beside, answered) = (JoinSet::new(), Arc::new(AtomicU64::new(0)));
    if !queries.is_empty() {
        let (reader, (agent, device)) = (holdfast.client(), holdfast.agent()?);
        beside.spawn(report(agent, device));
        let answered = Arc::clone(&answered);
        beside.spawn(async move {
            for query in queries.iter().cycle() {
                Holdfast::read(&reader, query).await?;
                answered.fetch_add(1, Ordering::Relaxed);
            }
            Ok(())
        });
    }
    let escrowed = steady::p99(holdfast.agent()?, seconds);
    tokio::select! {
        took = escrowed => Ok((took?, answered.load(Ordering::Relaxed) / seconds)),
        ended = beside.join_next(), if !beside.is_empty() => {
            ended.context("nothing runs")???;
            anyhow::bail!("the load beside ended");
        }
    }
}

async fn report(client: Client, device: DeviceId) -> Result<()> {
    let mut tick = interval(REPORTS);
    let mut running = JoinSet::new();
    loop {
        tick.tick().await;
        let client = client.clone();
        let report = v1::ReportComplianceRequest {
            device_id: device.to_string(),
            host_name: "reports".to_owned(),
            ..Default::default()
        };
        running.spawn(async move { client.report_compliance(report).await });
        while let Some(one) = running.try_join_next() {
            one??;
        }
    }
}
