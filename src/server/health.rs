//! gRPC health checking. The service `""` stands for the process. Each API service is SERVING only
//! while the node can accept writes.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::watch;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use super::readiness::Readiness;

/// Interval between readiness checks while readiness may change. Shorter than an election, so that
/// clients notice one.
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
    let mut reported: Option<bool> = None;

    while !readiness.stopping() {
        let checked = readiness.check();
        let ready = checked.is_ok();
        if reported != Some(ready) {
            set_status(&reporter, &services, ready).await;
            match checked {
                Ok(()) => tracing::info!("ready to serve"),
                Err(reason) => {
                    tracing::warn!(why = reason, event = "server.not_ready", "not ready to serve")
                }
            }
            reported = Some(ready);
        }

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

    set_status(&reporter, &services, false).await;
    reporter.set_service_status("", ServingStatus::NotServing).await;

    if drain.wait_for(|drained| *drained).await.is_ok() {
        for service in services.iter().map(String::as_str).chain([""]) {
            reporter.clear_service_status(service).await;
        }
    }
}

async fn set_status(reporter: &HealthReporter, services: &BTreeSet<String>, ready: bool) {
    let status = if ready { ServingStatus::Serving } else { ServingStatus::NotServing };
    for service in services {
        reporter.set_service_status(service, status).await;
    }
}
