//! Certificate renewals during another fault.
//!
//! The healthy servers must renew while the fault lasts, and the faulty one once it is healed.

use std::time::Duration;

use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::domain::{DAY_MS, Timestamp};
use holdfast_core::faults::FaultKind;
use rand::rngs::StdRng;
use rustix::process::Signal;

use super::disk::metric;
use super::{Fault, Injection, Step, poll_until};
use crate::env::{Server, World};
use crate::history::Effect;

/// Age of the installed certificates, in days. At this age they are valid for 15 more days, so they
/// are due for renewal.
const AGE_DAYS: u64 = 350;
/// A renewed certificate has more than this many days left.
const RENEWED_DAYS: u32 = 59;
/// Time allowed for a renewal. A server waits for an unreachable member before it asks the next.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(30);
/// What a server logs when it has renewed its certificate.
const RENEWED: &str = "renewed this server's certificate";

/// Makes all servers renew their certificates as a base fault begins, and again while it lasts.
pub(crate) struct RenewUnderFault(Box<dyn Fault>);

impl RenewUnderFault {
    pub(crate) fn new(base: impl Fault + 'static) -> Self {
        Self(Box::new(base))
    }
}

/// Gives every server a certificate that is due for renewal.
fn age_certificates(world: &World) -> anyhow::Result<()> {
    let issued_at = SystemClock.now().as_millis().saturating_sub(AGE_DAYS * DAY_MS);
    for server in world.servers() {
        world.credentials().reissue_at(server, Timestamp::from_millis(issued_at))?;
    }

    for server in world.servers() {
        server.signal(Signal::HUP);
    }
    Ok(())
}

/// Returns true if a server uses a renewed certificate, and has stored it.
async fn is_renewed(server: &Server) -> bool {
    let least = SystemClock.now().plus_days(RENEWED_DAYS).as_millis() / 1000;
    let until = metric(server, "holdfast_certificate_not_after_seconds").await;
    until.is_some_and(|until| until > least as f64)
        && metric(server, &FaultKind::CertificateRenewal.series(server.id())).await == Some(0.0)
}

/// Waits until a server has renewed its certificate. If `logged_after` is given, the server must
/// also have logged the renewal after that offset of its log. Records a finding on timeout.
async fn expect_renewal(world: &World, server: &Server, logged_after: Option<u64>) {
    let renewal = poll_until(RENEWAL_TIMEOUT, || async {
        let is_logged =
            logged_after.is_none_or(|offset| server.log_since(offset).contains(RENEWED));
        if !is_logged {
            return None;
        }
        is_renewed(server).await.then_some(())
    })
    .await;

    if renewal.is_none() {
        let id = server.id();
        let last = server.last_line();
        world.record_anomaly("renewal", format!("node {id} did not renew its certificate: {last}"));
    }
}

impl Fault for RenewUnderFault {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            age_certificates(world)?;
            let mut injection = self.0.install(world, rng).await?;
            let Effect::Installed { seen } = &injection.effect else { return Ok(injection) };

            let healthy: Vec<_> = world
                .servers()
                .iter()
                .filter(|server| !injection.nodes.contains(&server.id()))
                .map(|server| (server, server.log_length()))
                .collect();
            age_certificates(world)?;
            for (server, offset) in &healthy {
                expect_renewal(world, server, Some(*offset)).await;
            }

            let seen = format!("{seen}; meanwhile {} servers had to renew", healthy.len());
            injection.effect = Effect::Installed { seen };
            Ok(injection)
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(async move {
            let description = self.0.heal(world).await?;
            for server in world.servers() {
                expect_renewal(world, server, None).await;
            }
            Ok(description)
        })
    }
}
