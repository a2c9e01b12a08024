//! Measures how concurrent reports affect the latency of escrows.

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

/// Interval between two device reports, equivalent to a million devices that report every 90
/// minutes.
const REPORT_INTERVAL: Duration = Duration::from_micros(5400);

/// Returns the 99th percentile escrow latency and the number of queries answered per second. Unless
/// `queries` is empty, device reports and a sequential loop over the queries run concurrently.
pub(crate) async fn p99(
    holdfast: &Holdfast,
    seconds: u64,
    queries: Vec<v1::RunReportRequest>,
) -> Result<(Duration, u64)> {
    let (mut background, answered) = (JoinSet::new(), Arc::new(AtomicU64::new(0)));
    if !queries.is_empty() {
        let (reader, (agent, device)) = (holdfast.client(), holdfast.agent()?);
        background.spawn(report(agent, device));
        let answered = Arc::clone(&answered);
        background.spawn(async move {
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
        ended = background.join_next(), if !background.is_empty() => {
            ended.context("nothing runs")???;
            anyhow::bail!("the background load ended");
        }
    }
}

async fn report(client: Client, device: DeviceId) -> Result<()> {
    let mut tick = interval(REPORT_INTERVAL);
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
