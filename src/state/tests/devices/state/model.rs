//! A property test of the states of one device against a naive reference model.

use holdfast_core::testing::property_config;
use proptest::prelude::*;

use super::*;

const RETIRE_AFTER_DAYS: u32 = 30;
/// The days between two batches of operations.
const STEP_DAYS: u32 = 10;

#[derive(Debug, Clone, Copy)]
enum Operation {
    Change(Transition),
    /// A second administrator approves the newest proposal.
    Approve,
    ApplyDue,
    RetireSilent,
    CheckIn,
    Disclose,
}

/// A change that waits for a second administrator.
#[derive(Debug)]
struct Proposal {
    number: u64,
    transition: Transition,
    day: u32,
}

#[derive(Debug, Default)]
struct Model {
    day: u32,
    last_contact: u32,
    retired: bool,
    lost: bool,
    hold: bool,
    proposals: u64,
    pending: Vec<Proposal>,
}

impl Model {
    fn command(&self, operation: Operation) -> (Actor, CommandBody) {
        match operation {
            Operation::Change(transition) => (operator(ROOT), change_state(1, transition)),
            Operation::Approve => (operator(RUTH), CommandBody::ApproveChange(self.proposals)),
            Operation::ApplyDue => (node(1), CommandBody::ApplyDueChanges),
            Operation::RetireSilent => (node(1), CommandBody::RetireSilentDevices(vec![device(1)])),
            Operation::CheckIn => (agent(1), check_in(1)),
            Operation::Disclose => (operator(ADA), disclose_of(1, 0, None)),
        }
    }

    fn apply(&mut self, operation: Operation) -> Result<(), &'static str> {
        let newest = self.proposals;
        let today = self.day;

        match operation {
            Operation::Change(Retire) if self.retired => return Err("ALREADY_RETIRED"),
            Operation::Change(MarkLost) if self.lost => return Err("ALREADY_LOST"),
            Operation::Change(PlaceHold) if self.hold => return Err("ALREADY_ON_HOLD"),
            Operation::Change(MarkFound) if !self.lost => return Err("NOT_LOST"),
            Operation::Change(LiftHold) if !self.hold => return Err("NOT_ON_HOLD"),
            Operation::Change(Retire) => self.retired = true,
            Operation::Change(MarkLost) => self.lost = true,
            Operation::Change(PlaceHold) => self.hold = true,
            Operation::Change(lifting) => {
                if self.pending.iter().all(|change| change.transition != lifting) {
                    self.proposals += 1;
                    self.pending.push(Proposal {
                        number: self.proposals,
                        transition: lifting,
                        day: today,
                    });
                }
            }
            Operation::Approve
                if self
                    .pending
                    .iter()
                    .all(|change| change.number != newest || change.day < today) =>
            {
                return Err("UNKNOWN_CHANGE");
            }
            Operation::Approve => self.release(newest),
            Operation::ApplyDue => self.pending.retain(|change| change.day == today),
            Operation::RetireSilent => {
                self.retired |= today - self.last_contact >= RETIRE_AFTER_DAYS;
            }
            Operation::CheckIn if self.lost => return Err("CERTIFICATE_DENIED"),
            Operation::CheckIn => {
                self.retired = false;
                self.last_contact = today;
            }
            Operation::Disclose if self.lost => return Err("APPROVAL_REQUIRED"),
            Operation::Disclose => {}
        }
        Ok(())
    }

    fn release(&mut self, number: u64) {
        for Proposal { transition, .. } in
            self.pending.extract_if(.., |change| change.number == number)
        {
            self.lost &= transition != MarkFound;
            self.hold &= transition != LiftHold;
        }
    }
}

fn operation() -> impl Strategy<Value = Operation> {
    use Operation::*;

    let changes = [Retire, MarkLost, MarkFound, PlaceHold, LiftHold].map(Change);
    let others = [Approve, ApplyDue, RetireSilent, CheckIn, Disclose];
    prop::sample::select([changes, others].concat())
}

proptest! {
    #![proptest_config(property_config(256))]

    /// Each day's operations are applied one by one to one replica, and as a batch to another.
    #[test]
    fn states_follow_the_model_however_the_log_is_batched(
        days in prop::collection::vec(prop::collection::vec(operation(), 0..5), 1..20),
    ) {
        let mut single = rig();
        let mut batched = rig();
        let proposals = single.machine.meta().changes_proposed;
        let mut model = Model { proposals, ..Model::default() };
        for rig in [&mut single, &mut batched] {
            let period = format!("device.retire_after_days={RETIRE_AFTER_DAYS}");
            rig.accept(operator(ROOT), crate::tests::cluster::settings::edit(&period));
        }

        for operations in days {
            let mut commands = Vec::new();
            for operation in operations {
                let (actor, body) = model.command(operation);
                commands.push((actor.clone(), body.clone()));
                let outcome = single.run(actor, body).outcome;
                let outcome = outcome.map(drop).map_err(|rejection| rejection.reason());
                prop_assert_eq!(outcome, model.apply(operation), "{:?}", operation);

                let Device { retired, lost, hold, .. } = record(&single, 1);
                let marks = [retired, lost, hold].map(|mark| mark.is_some());
                prop_assert_eq!(marks, [model.retired, model.lost, model.hold]);
            }

            batched.batch(commands);
            single.now += u64::from(STEP_DAYS) * DAY_MS;
            batched.now += u64::from(STEP_DAYS) * DAY_MS;
            model.day += STEP_DAYS;
        }

        prop_assert_eq!(single.store().records(), batched.store().records());
    }
}
