//! gRPC health checking. The service `""` stands for the process. Each API service is SERVING only
//! while the node can accept writes.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::watch;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use super::readiness::Readiness;

/// Interval between readiness checks while readiness may change. It is shorter than an election, so
/// that clients notice when an election takes place.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Keeps the health status of `services` up to date until shutdown begins, and then sets all of
/// them to NOT_SERVING. Once the server drains, ends all watch streams. They would otherwise stay
/// open indefinitely and block the shutdown.
pub(super) async fn report_health(
    mut reporter: HealthReporter,
    readiness: Readiness,
    services: BTreeSet<String>,
    mut drain: watch::Receiver<bool>,
) {
    let mut stop = readiness.stopping.clone();
    let mut last_report: Option<bool> = None;

    while !readiness.stopping() {
        let outcome = readiness.check();
        let ready = outcome.is_ok();
        if last_report != Some(ready) {
            let status = if ready { ServingStatus::Serving } else { ServingStatus::NotServing };
            set_status(&reporter, &services, status).await;
            match outcome {
                Ok(()) => tracing::info!("ready to serve"),
                Err(reason) => {
                    tracing::warn!(why = reason, event = "server.not_ready", "not ready to serve")
                }
            }
            last_report = Some(ready);
        }

        // While the node is ready, check again only after a change of leader. Otherwise poll.
        let may_have_changed = async {
            let not_before = tokio::time::Instant::now() + POLL_INTERVAL;
            if ready {
                readiness.context.consensus().wait_for_leader_change().await;
            }
            tokio::time::sleep_until(not_before).await;
        };

        tokio::select! {
            () = may_have_changed => {}
            changed = stop.changed() => if changed.is_err() { return },
        }
    }

    set_status(&reporter, &services, ServingStatus::NotServing).await;
    reporter.set_service_status("", ServingStatus::NotServing).await;

    if drain.wait_for(|drained| *drained).await.is_ok() {
        for service in services.iter().map(String::as_str).chain([""]) {
            reporter.clear_service_status(service).await;
        }
    }
}

async fn set_status(reporter: &HealthReporter, services: &BTreeSet<String>, status: ServingStatus) {
    for service in services {
        reporter.set_service_status(service, status).await;
    }
}
