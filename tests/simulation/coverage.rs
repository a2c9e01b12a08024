//! Coverage counters for events that should occur in at least some runs. Passing runs prove nothing
//! about a fault that never occurred in them.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, SubscriberExt as _};
use tracing_subscriber::{Layer, Registry};

macro_rules! sights {
    ($($(#[$doc:meta])* $sight:ident $name:literal,)+) => {
        /// An event that is counted for coverage.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum Sight {
            $($(#[$doc])* $sight,)+
        }

        impl Sight {
            pub(crate) const ALL: &'static [Self] = &[$(Self::$sight),+];

            pub(crate) fn name(self) -> &'static str {
                match self {
                    $(Self::$sight => $name,)+
                }
            }
        }
    };
}

sights! {
    /// An escrow was acknowledged.
    Escrow "escrows",
    /// A key was disclosed.
    Disclosure "disclosures",
    /// A response arrived after an earlier attempt of the same request had an unknown outcome.
    AfterUnknown "after_unknown",
    /// The outcome of a call was unknown.
    Unknown "unknown",
    /// A call was refused and retried on another node.
    Refused "refused",
    /// A certificate was rejected on a connection on which earlier calls had succeeded.
    RefusedForTime "refused_for_time",
    /// The leader changed.
    LeaderChange "leader_changes",
    /// A process was killed.
    Kill "kills",
    /// Some machines lost power.
    PowerCut "power_cuts",
    /// All running machines lost power at once, and not all unsynced data survived.
    PowerCutOfAll "power_cuts_of_all",
    /// A machine was partitioned from others in both directions.
    Partition "partitions",
    /// A machine was partitioned from others in one direction only.
    OneWay "one_way_partitions",
    /// Messages were held back.
    Held "held",
    /// The network was slow.
    Slow "slow_networks",
    /// A clock was off by less than a year (this event) or by years (the next).
    Clock "wrong_clocks",
    ClockYears "clocks_years_off",
    /// A sync failed and lost the data that it should have persisted.
    FailedSync "failed_syncs",
    /// Power was cut during a write.
    TornWrite "torn_writes",
    /// A bit was flipped on a disk.
    RotOfLog "rot_of_log",
    RotOfSnapshot "rot_of_snapshot",
    /// A node whose disk was lost was replaced.
    Replaced "replaced",
    /// A learner was added (this event), a learner was promoted, or a member was removed (the next
    /// two).
    Added "added",
    Promoted "promoted",
    Removed "removed",
    /// The leader was removed.
    RemovedLeader "removed_leader",
    /// A fault began during a membership change.
    FaultDuringChange "faults_during_change",
    /// Leadership was transferred.
    Transfer "transfers",
    /// A node took a snapshot of its state.
    SnapshotTaken "snapshots_taken",
    /// A node installed a snapshot from another node.
    SnapshotInstalled "snapshots_installed",
    /// The log of a stopped node had been purged.
    Purged "purged_logs",
}

/// The number of occurrences of each event.
#[derive(Debug, Default)]
pub(crate) struct CoverageCounts(BTreeMap<Sight, u64>);

impl CoverageCounts {
    pub(crate) fn add(&mut self, sight: Sight, times: u64) {
        *self.0.entry(sight).or_default() += times;
    }
}

impl fmt::Display for CoverageCounts {
    /// Prints all counters including zeros, so that a summary of many runs can show which events
    /// never occurred.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, sight) in Sight::ALL.iter().enumerate() {
            let space = if at == 0 { "" } else { " " };
            let times = self.0.get(sight).copied().unwrap_or(0);
            write!(f, "{space}{}={times}", sight.name())?;
        }
        Ok(())
    }
}

/// A tracing layer that counts events in the nodes' logs.
pub(crate) struct CoverageLayer(pub(crate) Arc<Mutex<CoverageCounts>>);

impl CoverageLayer {
    /// Installs the layer on this thread until the guard is dropped.
    pub(crate) fn install(self) -> tracing::subscriber::DefaultGuard {
        let own = Targets::new().with_target("holdfast_replication::raft", tracing::Level::INFO);
        let stderr_layer = std::env::var("HOLDFAST_SIM_LOG").ok().map(|targets| {
            let targets: Targets = targets.parse().unwrap();
            tracing_subscriber::fmt::layer()
                .without_time()
                .with_writer(std::io::stderr)
                .with_filter(targets)
        });
        tracing::subscriber::set_default(
            Registry::default().with(stderr_layer).with(self.with_filter(own)),
        )
    }
}

impl<S: Subscriber> Layer<S> for CoverageLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        struct Message(Option<Sight>);
        impl Visit for Message {
            fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
                if field.name() == "message" {
                    self.0 = match format!("{value:?}").as_str() {
                        "snapshot taken" => Some(Sight::SnapshotTaken),
                        "snapshot installed" => Some(Sight::SnapshotInstalled),
                        _ => None,
                    };
                }
            }
        }
        let mut message = Message(None);
        event.record(&mut message);
        if let Some(sight) = message.0 {
            self.0.lock().add(sight, 1);
        }
    }
}
