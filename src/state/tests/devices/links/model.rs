//! A naive reference model of merges and inheritances, compared with the state machine on random
//! sequences of commands.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_core::testing::property_config;
use proptest::prelude::*;

use super::*;

const DEVICES: u8 = 5;

#[derive(Debug, Clone, Copy)]
enum Step {
    /// A device escrows a key for a volume. Volume 0 is removable.
    Escrow(u8, u8),
    Merge(u8, u8),
    Unmerge(u8),
    EndInheritance(u8, Option<u8>),
}

#[derive(Default)]
struct Model {
    /// The device and volume of each key, by key number.
    keys: Vec<(u8, u8)>,
    /// The heir, the volume and the earlier holder of each inheritance.
    inherited: BTreeSet<(u8, u8, u8)>,
    merged_into: BTreeMap<u8, u8>,
    cloned: BTreeSet<u8>,
}

impl Model {
    fn holders(&self, v: u8) -> BTreeSet<u8> {
        self.keys.iter().filter(|key| key.1 == v).map(|key| key.0).collect()
    }

    /// Returns the step's command, and whether it must be accepted.
    fn apply(&mut self, step: Step) -> (Actor, CommandBody, bool) {
        let (body, is_valid) = match step {
            Step::Escrow(d, v) => {
                let current = self.keys.iter().filter(|key| **key == (d, v)).count() as u32;
                if current == 0 {
                    self.inherited.extend(self.holders(v).into_iter().map(|old| (d, v, old)));
                }
                let mut escrow = escrow_of(d, v, self.keys.len() as u8, current, 1);
                if v == 0 {
                    escrow.volume_kind = VolumeKind::RemovableData;
                }
                self.keys.push((d, v));
                return (agent(d), CommandBody::Escrow(escrow), true);
            }
            Step::Merge(old, new) => {
                let is_free = |d| !self.merged_into.contains_key(&d);
                let is_valid = old != new && is_free(old) && is_free(new);
                self.merged_into.extend(is_valid.then_some((old, new)));
                (merge(old, new), is_valid)
            }
            Step::Unmerge(old) => (unmerge(old), self.merged_into.remove(&old).is_some()),
            Step::EndInheritance(v, None) => {
                (end_inheritance(v, None), self.holders(v).len() > 1 && self.cloned.insert(v))
            }
            Step::EndInheritance(v, Some(d)) => {
                let before = self.inherited.len();
                self.inherited.retain(|one| (one.0, one.1) != (d, v) || self.cloned.contains(&v));
                (end_inheritance(v, Some(d)), self.inherited.len() < before)
            }
        };
        (operator(ROOT), body, is_valid)
    }

    /// Returns the devices whose restrictions apply to a key.
    fn restricting(&self, (d, v): (u8, u8)) -> BTreeSet<u8> {
        let inherited = self.inherited.iter().filter(|one| !self.cloned.contains(&one.1));
        let inherited = inherited.filter(|one| one.1 != 0 || (one.0, one.1) == (d, v));
        let mut edges: Vec<_> = inherited.map(|one| (one.0, one.2)).collect();
        edges.extend(self.merged_into.iter().flat_map(|(old, new)| [(*old, *new), (*new, *old)]));
        let mut found = BTreeSet::from([d]);
        for _ in 0..DEVICES {
            let next: Vec<_> = edges.iter().filter(|edge| found.contains(&edge.0)).collect();
            found.extend(next.into_iter().map(|edge| edge.1));
        }
        found
    }
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        5 => (0..DEVICES, 0_u8..5).prop_map(|(d, v)| Step::Escrow(d, v)),
        2 => (0..DEVICES, 0..DEVICES).prop_map(|(old, new)| Step::Merge(old, new)),
        1 => (0..DEVICES).prop_map(Step::Unmerge),
        2 => (0_u8..5, prop::option::weighted(0.8, 0..DEVICES))
            .prop_map(|(v, d)| Step::EndInheritance(v, d)),
    ]
}

/// Returns a state machine with two administrators, in which each device has a group of its own.
fn rig() -> Rig {
    let mut rig = Rig::ready();
    rig.enter_two_person_mode();
    for d in 0..DEVICES {
        rig.accept(operator(ROOT), register(d, &format!("g{d}")));
    }
    rig
}

proptest! {
    #![proptest_config(property_config(64))]

    #[test]
    fn restrictions_match_the_model_however_the_log_is_batched(
        steps in prop::collection::vec(step(), 1..30),
    ) {
        let (mut single, mut model, mut log) = (rig(), Model::default(), Vec::new());
        for step in steps {
            let (actor, body, is_valid) = model.apply(step);
            log.push((actor.clone(), body.clone()));
            let outcome = single.run(actor, body).outcome;
            prop_assert_eq!(outcome.is_ok(), is_valid, "{:?}: {:?}", step, outcome);
            let loosens = matches!(step, Step::Unmerge(_) | Step::EndInheritance(..));
            prop_assert_eq!(matches!(outcome, Ok(Accepted::Held(_))), is_valid && loosens);
            if let Ok(Accepted::Held(held)) = outcome {
                log.push((operator(RUTH), CommandBody::ApproveChange(held.id)));
                single.accept(operator(RUTH), CommandBody::ApproveChange(held.id));
            }
            for (p, key) in (0..).zip(&model.keys) {
                let groups = model.restricting(*key).into_iter();
                let groups: BTreeSet<_> = groups.map(|d| group_name(&format!("g{d}"))).collect();
                prop_assert_eq!(restrictions(&single, p).groups, groups);
            }
        }
        let mut batched = rig();
        batched.batch(log);
        prop_assert!(batched.store().records() == single.store().records());
    }
}
