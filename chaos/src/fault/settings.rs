//! Changes of the replicated settings during another fault.
//!
//! The healthy servers must apply a change while the fault lasts, and the faulty one once it is
//! healed. The change replaces the portal's pages, which the workload uses meanwhile.

use std::time::Duration;

use holdfast_proto::v1;
use rand::RngExt as _;
use rand::rngs::StdRng;

use super::{Fault, Injection, Step, poll_until};
use crate::env::{Server, World};
use crate::history::Effect;

const SETTING: &str = "portal.notice";
/// Time allowed for a change to be acknowledged, and for a server to apply it.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Changes a setting as a base fault begins, and again while it lasts.
pub(crate) struct SettingsUnderFault {
    base: Box<dyn Fault>,
    /// The last acknowledged change.
    acknowledged: Option<SettingChange>,
}

/// A value of the setting, and the revision that stored it.
struct SettingChange {
    value: String,
    revision: u64,
}

impl SettingsUnderFault {
    pub(crate) fn new(base: impl Fault + 'static) -> Self {
        Self { base: Box::new(base), acknowledged: None }
    }
}

/// Sets the setting, and returns the revision; `None` if no attempt was acknowledged.
async fn change_setting(world: &World, value: &str) -> Option<u64> {
    let dry_run = false;
    let changes = [(SETTING.to_owned(), value.to_owned())];
    poll_until(TIMEOUT, || async {
        let response = world.administrator().ok()?.set_settings(&changes, dry_run).await.ok()?;
        Some(response.revision)
    })
    .await
}

/// Waits until a server reports that it has applied the revision. Records a finding otherwise.
async fn expect_applied(world: &World, server: &Server, revision: u64) {
    let is_applied = poll_until(TIMEOUT, || async {
        let status = world.administrator_of(server).ok()?.status().await.ok()?;
        status.members.iter().any(|member| has_applied(member, server, revision)).then_some(())
    })
    .await
    .is_some();

    if !is_applied {
        let problem =
            format!("node {} did not apply revision {revision} of the settings", server.id());
        world.record_anomaly("converge", problem);
    }
}

/// Returns whether `member` is this server and has applied the revision without an error.
fn has_applied(member: &v1::MemberStatus, server: &Server, revision: u64) -> bool {
    member.node.as_ref().is_some_and(|node| node.node_id == server.id())
        && member.settings_revision >= revision
        && member.settings_error.is_empty()
}

impl Fault for SettingsUnderFault {
    fn install<'a>(&'a mut self, world: &'a World, rng: &'a mut StdRng) -> Step<'a, Injection> {
        Box::pin(async move {
            let first = format!("notice {}", rng.random::<u32>());
            let second = format!("notice {}", rng.random::<u32>());
            let (first_revision, injection) =
                tokio::join!(change_setting(world, &first), self.base.install(world, rng));
            let mut injection = injection?;
            let Effect::Installed { seen } = &injection.effect else { return Ok(injection) };

            let second_revision = change_setting(world, &second).await;
            let Some(revision) = first_revision.and(second_revision) else {
                world.record_anomaly(
                    "converge",
                    "no change of a setting was acknowledged".to_owned(),
                );
                return Ok(injection);
            };
            self.acknowledged = Some(SettingChange { value: second, revision });

            for server in
                world.servers().iter().filter(|server| !injection.nodes.contains(&server.id()))
            {
                expect_applied(world, server, revision).await;
            }

            injection.effect =
                Effect::Installed { seen: format!("{seen}; meanwhile a setting changed") };
            Ok(injection)
        })
    }

    fn heal<'a>(&'a mut self, world: &'a World) -> Step<'a, String> {
        Box::pin(async move {
            let description = self.base.heal(world).await?;
            let Some(SettingChange { value, revision }) = self.acknowledged.take() else {
                return Ok(description);
            };

            for server in world.servers() {
                expect_applied(world, server, revision).await;
            }

            let settings = world.administrator()?.settings().await?;
            if !settings.iter().any(|setting| setting.key == SETTING && setting.value == value) {
                world.record_anomaly("converge", format!("the acknowledged {SETTING} is lost"));
            }

            Ok(description)
        })
    }
}
