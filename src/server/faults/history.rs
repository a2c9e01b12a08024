//! How long each fault has lasted, and so when its start and its end are due to be mailed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_core::faults::{FaultKey, FaultKind, StopEffect};
use tokio::time::Instant;

use super::list::FaultList;

/// How long a fault must last before it is mailed. A reboot is shorter.
const START_DELAY: Duration = Duration::from_secs(180);
/// How long a fault must be absent before it has ended. A fault that comes and goes, or that a new
/// leader has yet to detect again, therefore remains one fault.
const END_DELAY: Duration = Duration::from_secs(60);

/// One occurrence of a fault, from its start to its end.
struct Episode {
    since: Instant,
    absent_since: Option<Instant>,
    /// The servers that were affected last.
    nodes: BTreeSet<u64>,
}

impl Episode {
    fn new(node: u64) -> Self {
        let nodes = (node != 0).then_some(node).into_iter().collect();
        Self { since: Instant::now(), absent_since: None, nodes }
    }

    fn has_ended(&self) -> bool {
        self.absent_since.is_some_and(|since| since.elapsed() >= END_DELAY)
    }
}

/// The faults of one mail, each with the affected servers.
pub(super) type Due = BTreeMap<FaultKey, BTreeSet<u64>>;

/// The faults whose start is due to be mailed, and those whose end is.
#[derive(Clone)]
pub(super) struct DueMails {
    pub(super) starts: Due,
    pub(super) ends: Due,
}

/// The faults that this server has seen recently, and those whose end has not been mailed.
#[derive(Default)]
pub(crate) struct FaultHistory(BTreeMap<FaultKey, Episode>);

/// Returns the faults of a list. Each further server that is lost is a new fault, whereas a failing
/// dependency is one fault, whichever servers use it.
fn faults_of(list: &FaultList) -> Due {
    let mut faults = Due::new();
    for (kind, entry) in &list.entries {
        if kind.definition().stop == StopEffect::Allows || entry.nodes.is_empty() {
            faults.insert((*kind, 0), entry.nodes.clone());
        } else {
            faults.extend(entry.nodes.iter().map(|node| ((*kind, *node), [*node].into())));
        }
    }

    faults
}

impl FaultHistory {
    /// Records the present faults. `open` are those whose start any server has mailed. Returns the
    /// faults whose start is due, and those whose end is due.
    pub(super) fn observe(&mut self, list: &FaultList, open: &BTreeSet<FaultKey>) -> DueMails {
        let mut present = faults_of(list);
        for key in present.keys().chain(open) {
            self.0.entry(*key).or_insert_with(|| Episode::new(key.1));
        }

        for (key, episode) in &mut self.0 {
            // A server that does not answer reports no faults, which is no evidence of their end.
            let is_silent = |node: &u64| list.silent.contains(node);
            let is_hidden = match key.0 {
                FaultKind::TooDistant | FaultKind::PeerConnection => {
                    list.voters.iter().any(is_silent)
                }
                _ => !episode.nodes.is_empty() && episode.nodes.iter().all(is_silent),
            };

            if let Some(nodes) = present.get(key) {
                episode.absent_since = None;
                episode.nodes.clone_from(nodes);
            } else if open.contains(key) && (is_hidden || !list.has_leader) {
                episode.absent_since = None;
            } else {
                episode.absent_since.get_or_insert_with(Instant::now);
            }
        }

        self.0.retain(|key, episode| open.contains(key) || !episode.has_ended());
        present.retain(|key, _| !open.contains(key));

        let has_lasted =
            |key| self.0.get(key).is_some_and(|episode| episode.since.elapsed() >= START_DELAY);
        // Servers notice a common cause at slightly different times, which is worth only one mail.
        let kinds: Vec<_> =
            present.keys().filter(|key| has_lasted(*key)).map(|key| key.0).collect();
        present.retain(|(kind, _), _| kinds.contains(kind));

        let ended = self.0.iter().filter(|(_, episode)| episode.has_ended());
        let ends = ended.map(|(key, episode)| (*key, episode.nodes.clone())).collect();
        DueMails { starts: present, ends }
    }

    /// Extends the durations in `list` to the time for which this server has seen each fault.
    pub(crate) fn add_durations(&self, list: &mut FaultList) {
        for ((kind, _), episode) in
            self.0.iter().filter(|(_, episode)| episode.absent_since.is_none())
        {
            if let Some(entry) = list.entries.get_mut(kind) {
                entry.duration = entry.duration.max(episode.since.elapsed());
            }
        }
    }
}
