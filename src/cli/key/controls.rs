//! `holdfast key controls` and `holdfast key mass-recovery`: disclosure quotas and dual control.

use std::time::Duration;

use holdfast_client::console::{CliError, CommandResult};
use holdfast_client::console::{Exit, Show, TextOutput, dash, time};
use holdfast_client::views::ChangedView;
use holdfast_client::{ClientError, wire};
use holdfast_core::domain::{DisclosurePolicy, GroupName, limits};
use holdfast_core::named_enum;
use holdfast_proto::v1;
use serde::Serialize;

use crate::Context;
use crate::token::ttl;

/// Subcommands of `holdfast key controls`.
#[derive(Debug, clap::Subcommand)]
pub enum ControlsCommand {
    /// Show the quotas, dual control groups and mass recovery status
    Show,
    /// Set disclosure quotas and dual control
    ///
    /// Settings that you do not give stay unchanged.
    // clap does not wrap the generated usage, which lists every setting.
    #[command(override_usage = "holdfast key controls set <OPTIONS>")]
    Set(PolicyArgs),
}

/// Arguments of `holdfast key controls set`.
#[derive(Debug, clap::Args)]
#[group(required = true, multiple = true)]
pub struct PolicyArgs {
    /// Maximum disclosures per requester per hour
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::MAX_REQUESTER_PER_HOUR)))]
    per_hour: Option<u32>,
    /// Maximum disclosures per requester per day
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::MAX_REQUESTER_PER_DAY)))]
    per_day: Option<u32>,
    /// Maximum disclosures per hour, over all requesters
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::MAX_CLUSTER_PER_HOUR)))]
    cluster_per_hour: Option<u32>,
    /// How long an approval stays valid, such as 5m or 1h (1m to 24h)
    #[arg(long, value_name = "TIME", value_parser = ttl)]
    approval_ttl: Option<Duration>,
    /// Device groups whose keys need a second person's approval
    ///
    /// Replaces the previous list of groups.
    #[arg(long, value_name = "GROUP,...", value_delimiter = ',')]
    dual_control: Option<Vec<GroupName>>,
    /// Turn off dual control for all devices
    #[arg(long, conflicts_with = "dual_control")]
    no_dual_control: bool,
}

impl PolicyArgs {
    fn apply_to(self, policy: &DisclosurePolicy) -> Result<DisclosurePolicy, CliError> {
        let mut parts = policy.parts();
        parts.requester_hour = self.per_hour.unwrap_or(parts.requester_hour);
        parts.requester_day = self.per_day.unwrap_or(parts.requester_day);
        parts.cluster_hour = self.cluster_per_hour.unwrap_or(parts.cluster_hour);
        if let Some(life) = self.approval_ttl {
            parts.approval_ms = u64::try_from(life.as_millis()).unwrap_or(u64::MAX);
        }
        if let Some(groups) = self.dual_control {
            parts.dual_control = groups.into_iter().collect();
        }
        if self.no_dual_control {
            parts.dual_control.clear();
        }
        Ok(DisclosurePolicy::new(parts)?)
    }
}

/// Subcommands of `holdfast key mass-recovery`.
#[derive(Debug, clap::Subcommand)]
pub enum MassRecoveryCommand {
    /// Propose to lift the quotas
    ///
    /// Another administrator must confirm the proposal within an hour.
    Propose {
        /// Duration from the confirmation, such as 30m or 4h (5m to 24h)
        #[arg(long = "for", value_name = "TIME", default_value = "4h", value_parser = ttl)]
        duration: Duration,
        /// Reason for the mass recovery; shown in the status and the audit log
        #[arg(long)]
        reason: String,
    },
    /// Confirm another administrator's proposal and lift the quotas now
    Confirm {
        /// Number of the proposal, as shown by `holdfast key controls show`
        number: u64,
    },
    /// End the mass recovery early, or withdraw the proposal
    End,
}

pub(super) async fn run(context: &Context, command: ControlsCommand) -> CommandResult {
    let client = context.connection.client()?;
    match command {
        ControlsCommand::Show => {
            context.printer.print(&StatusView::new(client.disclosure_status().await?)?)?;
        }
        ControlsCommand::Set(args) => {
            let status = client.disclosure_status().await?;
            let old = wire::parse_policy(&status.policy.ok_or_else(no_policy)?)?;
            let policy = args.apply_to(&old)?;
            let changed = client.set_disclosure_policy(status.revision, &policy).await?;
            context.printer.print(&ChangedView { what: policy.to_string(), changed })?;
        }
    }
    Ok(Exit::Ok)
}

pub(super) async fn mass_recovery(
    context: &Context,
    command: MassRecoveryCommand,
) -> Result<(), CliError> {
    let client = context.connection.client()?;
    match command {
        MassRecoveryCommand::Propose { duration, reason } => {
            let number = client.propose_mass_recovery(duration, &reason).await?;
            context.printer.print(&ProposedView { number })
        }
        MassRecoveryCommand::Confirm { number } => {
            let until_ms = client.confirm_mass_recovery(number).await?;
            context.printer.print(&LiftedView { number, until_ms })
        }
        MassRecoveryCommand::End => {
            let last = client.disclosure_status().await?.mass_recovery;
            let number = last.map_or(0, |last| last.number);
            if number == 0 {
                return Err(CliError::new(Exit::Conflict, "no mass recovery has been proposed"));
            }
            client.end_mass_recovery(number).await?;
            let what = format!("mass recovery {number} has ended: quotas apply again");
            context.printer.print(&ChangedView { what, changed: true })
        }
    }
}

#[derive(Debug, Serialize)]
struct ProposedView {
    number: u64,
}

impl Show for ProposedView {
    fn text_output(&self) -> TextOutput {
        let number = self.number;
        TextOutput::new()
            .line(format!("mass recovery {number} is proposed; quotas still apply"))
            .line(format!(
                "Another administrator confirms it within the hour: holdfast key mass-recovery confirm {number}"
            ))
    }
}

#[derive(Debug, Serialize)]
struct LiftedView {
    number: u64,
    until_ms: u64,
}

impl Show for LiftedView {
    fn text_output(&self) -> TextOutput {
        let (number, until) = (self.number, time(self.until_ms));
        TextOutput::new()
            .line(format!("mass recovery {number} is active: quotas are lifted until {until}"))
    }
}

/// Output of `holdfast key controls show`.
#[derive(Debug, Serialize)]
struct StatusView {
    policy: PolicyView,
    revision: u64,
    set_by: String,
    set_at_ms: u64,
    /// The most recent mass recovery or proposal for one; `None` if there has never been any.
    mass_recovery: Option<MassRecoveryView>,
}

#[derive(Debug, Serialize)]
struct PolicyView {
    requester_per_hour: u32,
    requester_per_day: u32,
    cluster_per_hour: u32,
    approval_ms: u64,
    dual_control_groups: Vec<String>,
}

named_enum! {
    /// The state of a mass recovery.
    enum MassRecoveryState {
        Proposed = "proposed",
        /// The proposal was not confirmed in time.
        Lapsed = "lapsed",
        On = "on",
        /// The mass recovery has expired.
        Over = "over",
        /// An administrator has ended the mass recovery.
        Ended = "ended",
    }
}

#[derive(Debug, Serialize)]
struct MassRecoveryView {
    number: u64,
    state: MassRecoveryState,
    reason: String,
    duration_ms: u64,
    proposed_by: String,
    proposed_at_ms: u64,
    proposal_expires_at_ms: u64,
    confirmed_by: String,
    confirmed_at_ms: u64,
    until_ms: u64,
    ended_by: String,
    ended_at_ms: u64,
}

fn no_policy() -> ClientError {
    ClientError::BadResponse("the policy is missing".to_owned())
}

impl StatusView {
    fn new(status: v1::GetDisclosureStatusResponse) -> Result<Self, ClientError> {
        let now = status.time_ms;
        let policy = status.policy.ok_or_else(no_policy)?;
        Ok(Self {
            policy: PolicyView {
                requester_per_hour: policy.requester_per_hour,
                requester_per_day: policy.requester_per_day,
                cluster_per_hour: policy.cluster_per_hour,
                approval_ms: policy.approval_ms,
                dual_control_groups: policy.dual_control_groups,
            },
            revision: status.revision,
            set_by: status.set_by,
            set_at_ms: status.set_at_ms,
            mass_recovery: status.mass_recovery.map(|last| MassRecoveryView::new(last, now)),
        })
    }
}

impl MassRecoveryView {
    fn new(last: v1::MassRecovery, now_ms: u64) -> Self {
        let state = if last.ended_at_ms > 0 {
            MassRecoveryState::Ended
        } else if last.confirmed_at_ms == 0 {
            if now_ms < last.proposal_expires_at_ms {
                MassRecoveryState::Proposed
            } else {
                MassRecoveryState::Lapsed
            }
        } else if now_ms < last.until_ms {
            MassRecoveryState::On
        } else {
            MassRecoveryState::Over
        };
        Self {
            number: last.number,
            state,
            reason: last.reason,
            duration_ms: last.duration_ms,
            proposed_by: last.proposed_by,
            proposed_at_ms: last.proposed_at_ms,
            proposal_expires_at_ms: last.proposal_expires_at_ms,
            confirmed_by: last.confirmed_by,
            confirmed_at_ms: last.confirmed_at_ms,
            until_ms: last.until_ms,
            ended_by: last.ended_by,
            ended_at_ms: last.ended_at_ms,
        }
    }

    fn describe(&self) -> String {
        let Self { number, reason, proposed_by, confirmed_by, ended_by, .. } = self;
        let minutes = self.duration_ms / 60_000;
        match self.state {
            MassRecoveryState::On => format!(
                "ON UNTIL {}: number {number}, proposed by {proposed_by}, confirmed by {confirmed_by}: {reason}",
                time(self.until_ms)
            ),
            MassRecoveryState::Proposed => format!(
                "number {number} proposed by {proposed_by} for {minutes} min, waits for another administrator until {}: {reason}",
                time(self.proposal_expires_at_ms)
            ),
            MassRecoveryState::Ended => format!(
                "off; number {number} was ended by {ended_by} at {}",
                time(self.ended_at_ms)
            ),
            MassRecoveryState::Over => {
                format!("off; number {number} expired at {}", time(self.until_ms))
            }
            MassRecoveryState::Lapsed => {
                format!("off; number {number} was proposed and not confirmed")
            }
        }
    }
}

impl Show for StatusView {
    fn text_output(&self) -> TextOutput {
        let off = || "off; never proposed".to_owned();
        let mass_recovery =
            self.mass_recovery.as_ref().map_or_else(off, MassRecoveryView::describe);
        let policy = &self.policy;
        TextOutput::new().key_values([
            ("per requester per hour", policy.requester_per_hour.to_string()),
            ("per requester per day", policy.requester_per_day.to_string()),
            ("all requesters per hour", policy.cluster_per_hour.to_string()),
            ("approvals are valid for", format!("{} min", policy.approval_ms / 60_000)),
            ("groups under dual control", dash(&policy.dual_control_groups.join(", "))),
            ("set by", format!("{} at {}", self.set_by, time(self.set_at_ms))),
            ("mass recovery", mass_recovery),
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nothing() -> PolicyArgs {
        PolicyArgs {
            per_hour: None,
            per_day: None,
            cluster_per_hour: None,
            approval_ttl: None,
            dual_control: None,
            no_dual_control: false,
        }
    }

    #[test]
    fn omitted_settings_stay_unchanged() {
        let old = DisclosurePolicy::default();
        assert_eq!(nothing().apply_to(&old).unwrap(), old);
        let groups = vec!["vip".parse().unwrap()];
        let args = PolicyArgs { per_hour: Some(7), dual_control: Some(groups), ..nothing() };
        let new = args.apply_to(&old).unwrap().parts();
        assert_eq!((new.requester_hour, new.requester_day), (7, old.parts().requester_day));
        let new = DisclosurePolicy::new(new).unwrap();
        assert!(new.has_dual_control());
        let args = PolicyArgs { no_dual_control: true, ..nothing() };
        assert!(!args.apply_to(&new).unwrap().has_dual_control());
        let args = PolicyArgs { approval_ttl: Some(Duration::from_secs(1)), ..nothing() };
        assert!(args.apply_to(&old).is_err());
    }

    #[test]
    fn mass_recovery_is_described_in_each_state() {
        let proposed = v1::MassRecovery {
            number: 3,
            proposed_at_ms: 100,
            proposal_expires_at_ms: 200,
            ..Default::default()
        };
        let on = v1::MassRecovery { confirmed_at_ms: 150, until_ms: 300, ..proposed.clone() };
        let ended = v1::MassRecovery { ended_at_ms: 250, until_ms: 0, ..on.clone() };
        for (last, now, state, said) in [
            (&proposed, 199, MassRecoveryState::Proposed, "waits for another administrator"),
            (&proposed, 200, MassRecoveryState::Lapsed, "not confirmed"),
            (&on, 299, MassRecoveryState::On, "ON UNTIL"),
            (&on, 300, MassRecoveryState::Over, "off"),
            (&ended, 260, MassRecoveryState::Ended, "was ended by"),
        ] {
            let view = MassRecoveryView::new(last.clone(), now);
            assert_eq!(view.state, state);
            assert!(view.describe().contains(said), "{}", view.describe());
        }
    }
}
