//! Coalesces refusals, so that refusing is no way to fill the log: equal ones become one record with a count.
//!
//! Bounded: past [`MOST_KINDS`] different ones, the rest is counted together, in the node's own name.

use std::collections::BTreeMap;
use std::net::IpAddr;

use holdfast_core::domain::{Actor, DeviceId, RequestId, Text, limits};
use holdfast_state::{CommandBody, RefusalCount};
use parking_lot::Mutex;

use super::allowance::{Source, TOO_MANY_RECORDS};
use super::context::new_request_id;
use super::{Context, ServiceError};

/// Most different refusals that are told apart between two records.
pub const MOST_KINDS: usize = limits::PAGE_ITEMS;

/// Action of refusals that there was no room to tell apart.
const SEVERAL: &str = "Several";

/// Who, what, why, and of which device.
type Kind = (Actor, &'static str, &'static str, Option<DeviceId>);

/// Counts refusals until they are recorded.
#[derive(Debug)]
pub struct Refusals {
    node: Actor,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// How many, and where the last one came from.
    counts: BTreeMap<Kind, (u64, Option<IpAddr>)>,
    /// What is being recorded. It keeps its request id until its outcome is known, so that it is recorded once.
    pending: Option<(RequestId, Vec<RefusalCount>)>,
}

impl State {
    /// Whether something was counted of this one since the last time.
    fn has(&self, actor: &Actor) -> bool {
        let first = self.counts.range((actor.clone(), "", "", None)..).next();
        first.is_some_and(|((of, ..), _)| of == actor)
    }
}

impl Refusals {
    /// For the node that refuses.
    pub fn new(node: Actor) -> Self {
        Self { node, state: Mutex::default() }
    }

    /// Counts one refusal. Another kind of refusal of somebody who has one already takes room, for the record that it becomes; without
    /// it, it is one of [`SEVERAL`].
    pub fn count(
        &self,
        (actor, address): (&Actor, Option<IpAddr>),
        (action, reason): (&'static str, &'static str),
        device: Option<DeviceId>,
        has_room: impl FnOnce() -> bool,
    ) {
        let mut state = self.state.lock();
        let mut kind = (actor.clone(), action, reason, device);
        let mut known = state.counts.contains_key(&kind);
        if !known && state.has(actor) && !has_room() {
            kind = (actor.clone(), SEVERAL, TOO_MANY_RECORDS, None);
            known = state.counts.contains_key(&kind);
        }
        // One place is kept for the rest.
        let kind = if known || state.counts.len() < MOST_KINDS.saturating_sub(1) {
            kind
        } else {
            (self.node.clone(), "Other", "OVERFLOW", None)
        };
        let (count, last) = state.counts.entry(kind).or_default();
        *count = count.saturating_add(1);
        *last = address;
    }

    /// What has to be recorded now, if anything: what was not recorded the last time, else what was counted since.
    pub fn begin(&self) -> Option<(RequestId, Vec<RefusalCount>)> {
        let mut state = self.state.lock();
        if state.pending.is_none() && !state.counts.is_empty() {
            let counts = std::mem::take(&mut state.counts);
            let of_kind = |((actor, action, reason, device), (count, address))| RefusalCount {
                actor,
                action: text(action),
                reason: text(reason),
                count,
                device,
                address,
            };
            let counts = counts.into_iter().map(of_kind);
            state.pending = Some((new_request_id(), counts.collect()));
        }
        state.pending.clone()
    }

    /// What [`Refusals::begin`] gave is recorded.
    pub fn done(&self) {
        self.state.lock().pending = None;
    }
}

impl Context {
    /// Counts what somebody was refused, to be recorded later.
    pub(super) fn count_denied(
        &self,
        from: (&Actor, Option<IpAddr>),
        what: &'static str,
        reason: &'static str,
    ) {
        self.count_denied_of(from, what, reason, None);
    }

    /// The same, where it was about a device.
    pub(super) fn count_denied_of(
        &self,
        from: (&Actor, Option<IpAddr>),
        what: &'static str,
        reason: &'static str,
        device: Option<DeviceId>,
    ) {
        self.counters().refused();
        let source = Source::of_refusals(from.0);
        let has_room = || source.is_none_or(|source| self.allowance.claim_quietly(source).is_ok());
        self.refusals.count(from, (what, reason), device, has_room);
    }

    /// Counts something that was refused to somebody of whom nothing is proven, in this node's own name.
    pub(super) fn count_stranger(
        &self,
        address: Option<IpAddr>,
        what: &'static str,
        reason: &'static str,
    ) {
        self.count_denied((&Actor::Node(self.node()), address), what, reason);
    }

    /// Proposes the refusals that were counted since the last time, if any.
    ///
    /// # Errors
    /// If the proposal failed; they are kept for the next time.
    pub async fn flush_refusals(&self) -> Result<(), ServiceError> {
        let Some((request_id, counts)) = self.refusals.begin() else { return Ok(()) };
        let proposed = self.propose_as(self.own(), request_id, CommandBody::Refusals(counts)).await;
        match proposed {
            // Refused by the state machine: asking again would not help.
            Ok(_) | Err(ServiceError::Rejected(_)) => self.refusals.done(),
            Err(_) => {}
        }
        proposed.map(drop)
    }
}

/// Our own short constants always fit.
fn text(constant: &'static str) -> Text {
    Text::name("refusal", constant).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::domain::NodeId;

    fn agent(n: u16) -> Actor {
        let mut id = [0; 16];
        id[..2].copy_from_slice(&n.to_be_bytes());
        Actor::Agent(DeviceId::from_bytes(id))
    }

    fn refusals() -> Refusals {
        Refusals::new(Actor::Node(NodeId::new(1)))
    }

    #[test]
    fn equal_refusals_become_one_count() {
        let refusals = refusals();
        for _ in 0..5 {
            refusals.count((&agent(1), None), ("DiscloseKey", "NOT_GRANTED"), None, || true);
        }
        refusals.count((&agent(1), None), ("FindKeys", "NOT_GRANTED"), None, || true);
        let (_, counts) = refusals.begin().unwrap();
        assert_eq!(counts.iter().map(|c| c.count).collect::<Vec<_>>(), [5, 1]);
    }

    #[test]
    fn nothing_refused_is_nothing_to_record() {
        assert_eq!(refusals().begin(), None);
    }

    #[test]
    fn a_batch_keeps_its_request_id_until_it_is_recorded() {
        let refusals = refusals();
        refusals.count((&agent(1), None), ("FindKeys", "NOT_GRANTED"), None, || true);
        let first = refusals.begin().unwrap();
        refusals.count((&agent(2), None), ("FindKeys", "NOT_GRANTED"), None, || true);
        assert_eq!(refusals.begin().unwrap(), first);
        refusals.done();
        let (id, counts) = refusals.begin().unwrap();
        assert_ne!(id, first.0);
        assert_eq!(counts[0].actor, agent(2));
    }

    #[test]
    fn past_a_thousand_kinds_the_rest_is_counted_together() {
        let refusals = refusals();
        for n in 0..1100 {
            refusals.count((&agent(n), None), ("FindKeys", "NOT_GRANTED"), None, || true);
        }
        refusals.count((&agent(0), None), ("FindKeys", "NOT_GRANTED"), None, || true);
        let (_, counts) = refusals.begin().unwrap();
        assert_eq!(counts.len(), MOST_KINDS);
        assert_eq!(counts.iter().map(|c| c.count).sum::<u64>(), 1101);
        let rest = counts.iter().find(|c| c.reason.as_str() == "OVERFLOW").unwrap();
        assert_eq!((rest.count, &rest.actor), (101, &Actor::Node(NodeId::new(1))));
    }

    #[test]
    fn who_has_no_room_for_records_is_refused_many_things_in_two() {
        let refusals = refusals();
        for action in ["FindKeys", "DiscloseKey", "ListGrants", "DiscloseKey", "FindKeys"] {
            refusals.count((&agent(1), None), (action, "NOT_AN_OPERATOR"), None, || false);
        }
        refusals.count((&agent(2), None), ("FindKeys", "NOT_AN_OPERATOR"), None, || false);
        let (_, counts) = refusals.begin().unwrap();
        let said = counts.iter().map(|c| (&c.actor, c.action.as_str(), c.reason.as_str(), c.count));
        assert!(said.eq([
            (&agent(1), "FindKeys", "NOT_AN_OPERATOR", 2),
            (&agent(1), "Several", "TOO_MANY_RECORDS", 3),
            (&agent(2), "FindKeys", "NOT_AN_OPERATOR", 1),
        ]));
    }
}
