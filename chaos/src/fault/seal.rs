//! Restarts a server without the root key, so that it stays sealed. If the root key is held in
//! shares, every server restarts in this state.

use anyhow::Context as _;
use holdfast_devtools::local_cluster::http_get;
use rand::rngs::StdRng;

use super::{Fault, Injection, LEADER_TIMEOUT, Step, mark_at_risk, poll_until, restart_stopped};
use crate::env::{World, files};

/// Seals the first server, because browsers try its address first.
pub(crate) struct Seal;

impl Fault for Seal {
    fn install<'a>(&'a mut self, world: &'a World, _: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let server = world.servers().first().context("there is no server")?;
            mark_at_risk(&[server]);

            let path = server.config_path();
            let original = std::fs::read_to_string(&path).context("reading the configuration")?;
            let mut config: toml::Table = original.parse()?;
            config.remove("auto_unseal_key_file");

            // The original configuration is restored even if the start fails.
            server.kill().await?;
            files::write(&path, config.to_string().as_bytes())?;
            let start_result = world.start(server).await;
            files::write(&path, original.as_bytes())?;
            start_result?;

            let is_sealed = poll_until(LEADER_TIMEOUT, || async {
                let response = http_get(&server.addresses.http, "/readyz").await.ok()?;
                (response.status == 200 && response.body.contains("sealed")).then_some(())
            })
            .await
            .is_some();

            let target = format!("node {}", server.id());
            Ok(if is_sealed {
                Injection::observed(&[server], target, "/readyz reports ready and sealed")
            } else {
                Injection::unobserved(&[server], target, "/readyz does not report ready and sealed")
            })
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(async move {
            world.servers().first().context("there is no server")?.kill().await?;
            restart_stopped(world).await
        })
    }
}
