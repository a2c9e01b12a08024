//! Performs an escrow and a disclosure on demand, to show that the cluster serves both. The regular
//! clients cannot be relied on for this, because they may have used up their disclosure quotas.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use rand::rngs::StdRng;

use super::Workload;
use super::agent::AgentClient;
use super::calls::CallRoute;
use super::help_desk::disclose;
use super::registry::new_uuid;
use super::request::DiscloseRequest;
use crate::history::Outcome;

const RETRY_DELAY: Duration = Duration::from_millis(50);

impl Workload {
    /// Escrows a new key and has it disclosed, through any server. The calls are recorded, so the
    /// checkers verify their results.
    ///
    /// # Errors
    /// Fails if a call is still unsuccessful after `limit`.
    pub async fn escrow_and_disclose(
        &self,
        limit: Duration,
        rng: &mut StdRng,
    ) -> anyhow::Result<()> {
        let shared = &*self.shared;
        let deadline = Instant::now() + limit;

        let id = shared.new_client();
        let mut agent = AgentClient::new(shared, id, usize::try_from(id)?, None);
        let key = loop {
            agent.escrow_once(shared, rng).await;
            if let Some(key) = agent.newest_key() {
                break key;
            }
            ensure!(Instant::now() < deadline, "no escrow succeeded within {limit:?}");
            tokio::time::sleep(RETRY_DELAY).await;
        };

        // Use the operator with the fewest disclosures, and charge the disclosure regardless of the
        // limits.
        let ((index, operator), _) = shared
            .options
            .help_desk
            .iter()
            .enumerate()
            .zip(shared.registry.charges())
            .min_by_key(|(_, charges)| *charges)
            .context("there is no help desk")?;
        shared.registry.charge(index, u32::MAX, u32::MAX);

        let open = shared.connection(&operator.files, None, 0).client(&shared.endpoints)?;
        let route = CallRoute { client: id, node: open.node };
        let request = DiscloseRequest {
            request: new_uuid(rng),
            protector: key.protector,
            version: key.version,
        };

        loop {
            match disclose(&shared.caller, route, &open.client, request).await {
                Outcome::Ok { .. } => return Ok(()),
                Outcome::Refused { message, .. } | Outcome::Unknown { message, .. } => {
                    ensure!(Instant::now() < deadline, "no disclosure within {limit:?}: {message}");
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
