//! Compares the life of one device's deletion with a reference model, under clocks that jump, and
//! checks that batching changes nothing.

use holdfast_core::testing::property_config;
use proptest::prelude::*;

use super::*;

#[derive(Debug, Clone, Copy)]
enum Operation {
    Retire,
    Report,
    Disclose,
    Hold,
    /// One administrator proposes the deletion, and the other approves it.
    Delete,
    Cancel,
    /// The leader counts this many days, one after the other.
    Wait(u32),
    /// The leader's clock jumps by 40 days, and it proposes everything that it can.
    Jump,
}

fn operation() -> impl Strategy<Value = Operation> {
    prop_oneof![
        6 => Just(Operation::Retire),
        2 => Just(Operation::Report),
        2 => Just(Operation::Disclose),
        1 => Just(Operation::Hold),
        8 => Just(Operation::Delete),
        2 => Just(Operation::Cancel),
        10 => prop_oneof![1_u32..3, 28_u32..31].prop_map(Operation::Wait),
        3 => Just(Operation::Jump),
    ]
}

#[derive(Debug, Default)]
struct Model {
    retired: bool,
    hold: bool,
    /// The days that are left of the waiting period.
    days_left: Option<u32>,
    deleted: bool,
}

/// A command, and the number of days that pass before it.
struct DelayedCommand {
    days: u64,
    actor: Actor,
    body: CommandBody,
}

impl Model {
    /// Applies an operation, and returns its commands.
    fn apply(&mut self, operation: Operation) -> Vec<DelayedCommand> {
        let at_once = |actor, body| vec![DelayedCommand { days: 0, actor, body }];
        let by_root = |body| at_once(operator(ROOT), body);

        match operation {
            Operation::Retire => {
                self.retired = true;
                by_root(mark(1, Transition::Retire))
            }
            Operation::Report => {
                self.retired = false;
                self.days_left = None;
                at_once(agent(1), CommandBody::ReportCompliance(report_of(1, Vec::new())))
            }
            Operation::Disclose => {
                self.days_left = None;
                at_once(operator(ADA), disclose_of(2, 0, None))
            }
            Operation::Hold => {
                self.hold = true;
                self.days_left = None;
                by_root(mark(1, Transition::PlaceHold))
            }
            Operation::Delete => {
                if self.retired && !self.hold && self.days_left.is_none() {
                    self.days_left = Some(30);
                }
                by_root(delete(1))
            }
            Operation::Cancel => {
                self.days_left = None;
                by_root(CommandBody::CancelDeletion(device(1)))
            }
            Operation::Wait(days) => self.count(days, 1),
            Operation::Jump => self.count(1, 40),
        }
    }

    fn count(&mut self, times: u32, days: u64) -> Vec<DelayedCommand> {
        self.days_left = self.days_left.map(|left| left.saturating_sub(times));
        self.deleted = self.days_left == Some(0);

        let day = [
            (days, RetentionStep::CountDay),
            (0, RetentionStep::CountDay),
            (0, RetentionStep::AdvanceDeletion(device(1))),
        ];
        let steps = (0..times).flat_map(|_| day.clone());
        steps
            .map(|(days, step)| DelayedCommand {
                days,
                actor: node(1),
                body: CommandBody::Retention(step),
            })
            .collect()
    }
}

proptest! {
    #![proptest_config(property_config(256))]

    #[test]
    fn a_key_is_deleted_only_after_thirty_undisturbed_counted_days(
        operations in prop::collection::vec(operation(), 1..20),
    ) {
        let mut single = rig_with_keys();
        let mut batched = rig_with_keys();
        let mut model = Model::default();
        let mut batch = Vec::new();

        for operation in operations {
            for DelayedCommand { days, actor, body } in model.apply(operation) {
                if days > 0 {
                    batched.batch(std::mem::take(&mut batch));
                    single.now += days * DAY_MS;
                    batched.now = single.now;
                }
                single.run(actor.clone(), body.clone());
                batch.push((actor, body));
            }

            let key = query::key(single.store(), protector(2), KeyVersion::NONE).unwrap();
            prop_assert_eq!(key.is_none(), model.deleted);
            if model.deleted {
                break;
            }
            prop_assert_eq!(single.machine.meta().deletions, u64::from(model.days_left.is_some()));
        }

        batched.batch(batch);
        prop_assert_eq!(single.store().records(), batched.store().records());
    }
}
