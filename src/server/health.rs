//! gRPC health: `""` is the process, each service of the API is SERVING only while the node can take writes.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::watch;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use super::readiness::Readiness;
use crate::service::FRESH_FOR;

/// How often readiness is looked at while it may change. Shorter than an election, so that clients learn of one.
const EVERY: Duration = Duration::from_millis(100);

/// Keeps the health of `services` true until the server is told to stop. Then all of it is NOT_SERVING, and once the server drains,
/// whoever watches it is let go: they would watch for ever, and the server would wait for them.
pub(super) async fn keep(
    mut reporter: HealthReporter,
    readiness: Readiness,
    services: BTreeSet<String>,
    mut drain: watch::Receiver<bool>,
) {
    let mut stop = readiness.stopping.clone();
    let mut shown: Option<bool> = None;
    while !readiness.stopping() {
        let judged = readiness.check();
        let ready = judged.is_ok();
        if shown != Some(ready) {
            show(&reporter, &services, ready).await;
            match judged {
                Ok(()) => tracing::info!("ready to serve"),
                Err(why) => tracing::warn!(why, "not ready to serve"),
            }
            shown = Some(ready);
        }
        let may_have_changed = async {
            let not_before = tokio::time::Instant::now() + EVERY;
            if ready {
                readiness.context.consensus().while_led(FRESH_FOR).await;
            }
            tokio::time::sleep_until(not_before).await;
        };
        tokio::select! {
            () = may_have_changed => {}
            changed = stop.changed() => if changed.is_err() { return },
        }
    }
    show(&reporter, &services, false).await;
    reporter.set_service_status("", ServingStatus::NotServing).await;
    if drain.wait_for(|drained| *drained).await.is_ok() {
        for service in services.iter().map(String::as_str).chain([""]) {
            reporter.clear_service_status(service).await;
        }
    }
}

async fn show(reporter: &HealthReporter, services: &BTreeSet<String>, ready: bool) {
    let status = if ready { ServingStatus::Serving } else { ServingStatus::NotServing };
    for service in services {
        reporter.set_service_status(service, status).await;
    }
}
