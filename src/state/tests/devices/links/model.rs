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

/// The device and volume of a key.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Key {
    device: u8,
    volume: u8,
}

/// A volume that a device has taken over from an earlier holder.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Inheritance {
    heir: u8,
    volume: u8,
    earlier_holder: u8,
}

/// The command of a step, and whether it must be accepted.
struct Expectation {
    actor: Actor,
    body: CommandBody,
    is_valid: bool,
}

#[derive(Default)]
struct Model {
    /// The keys, by key number.
    keys: Vec<Key>,
    inherited: BTreeSet<Inheritance>,
    merged_into: BTreeMap<u8, u8>,
    cloned: BTreeSet<u8>,
}

impl Model {
    fn holders(&self, volume: u8) -> BTreeSet<u8> {
        self.keys.iter().filter(|key| key.volume == volume).map(|key| key.device).collect()
    }

    /// Applies the step to the model, and returns its command.
    fn apply(&mut self, step: Step) -> Expectation {
        let (body, is_valid) = match step {
            Step::Escrow(device, volume) => {
                let key = Key { device, volume };
                let current = self.keys.iter().filter(|other| **other == key).count() as u32;
                if current == 0 {
                    for earlier_holder in self.holders(volume) {
                        self.inherited.insert(Inheritance { heir: device, volume, earlier_holder });
                    }
                }

                let mut escrow = escrow_of(device, volume, self.keys.len() as u8, current, 1);
                if volume == 0 {
                    escrow.volume_kind = VolumeKind::RemovableData;
                }

                self.keys.push(key);
                let body = CommandBody::Escrow(escrow);
                return Expectation { actor: agent(device), body, is_valid: true };
            }
            Step::Merge(old, new) => {
                let is_free = |device| !self.merged_into.contains_key(&device);
                let is_valid = old != new && is_free(old) && is_free(new);
                self.merged_into.extend(is_valid.then_some((old, new)));
                (merge(old, new), is_valid)
            }
            Step::Unmerge(old) => (unmerge(old), self.merged_into.remove(&old).is_some()),
            Step::EndInheritance(volume, None) => (
                end_inheritance(volume, None),
                self.holders(volume).len() > 1 && self.cloned.insert(volume),
            ),
            Step::EndInheritance(volume, Some(heir)) => {
                let before = self.inherited.len();
                self.inherited.retain(|link| {
                    (link.heir, link.volume) != (heir, volume) || self.cloned.contains(&volume)
                });
                (end_inheritance(volume, Some(heir)), self.inherited.len() < before)
            }
        };

        Expectation { actor: operator(ROOT), body, is_valid }
    }

    /// Returns the devices whose restrictions apply to a key.
    fn restricting(&self, Key { device, volume }: Key) -> BTreeSet<u8> {
        let inherited = self.inherited.iter().filter(|link| !self.cloned.contains(&link.volume));
        let inherited = inherited
            .filter(|link| link.volume != 0 || (link.heir, link.volume) == (device, volume));
        let mut edges: Vec<_> = inherited.map(|link| (link.heir, link.earlier_holder)).collect();
        edges.extend(self.merged_into.iter().flat_map(|(old, new)| [(*old, *new), (*new, *old)]));

        let mut reached = BTreeSet::from([device]);
        for _ in 0..DEVICES {
            let next: Vec<_> = edges.iter().filter(|edge| reached.contains(&edge.0)).collect();
            reached.extend(next.into_iter().map(|edge| edge.1));
        }
        reached
    }
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        5 => (0..DEVICES, 0_u8..5).prop_map(|(device, volume)| Step::Escrow(device, volume)),
        2 => (0..DEVICES, 0..DEVICES).prop_map(|(old, new)| Step::Merge(old, new)),
        1 => (0..DEVICES).prop_map(Step::Unmerge),
        2 => (0_u8..5, prop::option::weighted(0.8, 0..DEVICES))
            .prop_map(|(volume, device)| Step::EndInheritance(volume, device)),
    ]
}

/// Returns a state machine with two administrators, in which each device has a group of its own.
fn rig() -> Rig {
    let mut rig = Rig::ready();
    rig.enter_two_person_mode();
    for number in 0..DEVICES {
        rig.accept(operator(ROOT), register(number, &format!("g{number}")));
    }
    rig
}

proptest! {
    #![proptest_config(property_config(64))]

    #[test]
    fn restrictions_match_the_model_however_the_log_is_batched(
        steps in prop::collection::vec(step(), 1..30),
    ) {
        let mut single = rig();
        let mut model = Model::default();
        let mut log = Vec::new();

        for step in steps {
            let Expectation { actor, body, is_valid } = model.apply(step);
            log.push((actor.clone(), body.clone()));
            let outcome = single.run(actor, body).outcome;
            prop_assert_eq!(outcome.is_ok(), is_valid, "{:?}: {:?}", step, outcome);

            let loosens = matches!(step, Step::Unmerge(_) | Step::EndInheritance(..));
            prop_assert_eq!(matches!(outcome, Ok(Accepted::Held(_))), is_valid && loosens);
            if let Ok(Accepted::Held(held)) = outcome {
                log.push((operator(RUTH), CommandBody::ApproveChange(held.id)));
                single.accept(operator(RUTH), CommandBody::ApproveChange(held.id));
            }

            for (number, key) in (0..).zip(&model.keys) {
                let devices = model.restricting(*key).into_iter();
                let groups: BTreeSet<_> =
                    devices.map(|device| group_name(&format!("g{device}"))).collect();
                prop_assert_eq!(restrictions(&single, number).groups, groups);
            }
        }

        let mut batched = rig();
        batched.batch(log);
        prop_assert!(batched.store().records() == single.store().records());
    }
}
