//! A reference model of who has self-service. It keeps the whole history, and knows people by
//! number instead of by name.

use std::collections::BTreeSet;

use holdfast_core::testing::property_config;
use proptest::prelude::*;

use super::*;

const PEOPLE: usize = 4;

#[derive(Debug, Clone)]
enum Step {
    /// These people are active on each of that many days.
    Work(BTreeSet<usize>, u32),
    Configure(BTreeSet<usize>),
    Assign(usize),
    Remove(usize),
}

#[derive(Default)]
struct Model {
    /// Who was active, with one entry for each day.
    days: Vec<BTreeSet<usize>>,
    primary: Option<usize>,
    /// The announced primary user, and the day of the change.
    announced: Option<(usize, usize)>,
    configured: BTreeSet<usize>,
    assigned: BTreeSet<usize>,
    removed: BTreeSet<usize>,
    /// The number of keys. The device escrows the next one whenever a rotation is due.
    keys: u8,
    /// The first key that each person may obtain.
    first_key: [u8; PEOPLE],
    has_had_self_service: bool,
}

impl Model {
    fn entitled(&self) -> BTreeSet<usize> {
        let main =
            [self.assigned.clone(), self.configured.clone(), self.primary.into_iter().collect()];
        &main.into_iter().find(|people| !people.is_empty()).unwrap_or_default() - &self.removed
    }

    fn keys_of(&self, who: usize) -> Vec<ProtectorId> {
        let all = (self.first_key[who].max(1)..=self.keys).rev().map(protector);
        all.filter(|_| self.entitled().contains(&who)).take(20).collect()
    }

    fn count(&self, who: usize, window: usize) -> usize {
        self.days.iter().rev().take(window).filter(|day| day.contains(&who)).count()
    }

    fn knows(&self, who: usize) -> bool {
        let sets = [&self.configured, &self.assigned, &self.removed];
        sets.into_iter().chain(&self.days).any(|set| set.contains(&who))
    }

    fn is_shared(&self) -> bool {
        self.has_had_self_service
            || !self.removed.is_empty()
            || (0..PEOPLE).filter(|who| self.knows(*who)).count() > 1
    }

    fn qualifies(&self, who: usize) -> bool {
        let days = self.count(who, 30);
        days >= if self.is_shared() { 10 } else { 3 }
            && (0..PEOPLE).all(|other| other == who || days >= 2 * self.count(other, 30))
            && self.primary != Some(who)
            && !self.removed.contains(&who)
            && self.configured.is_empty()
            && self.assigned.is_empty()
    }

    fn run(&mut self, rig: &mut Rig, step: Step) {
        match step {
            Step::Work(people, days) => {
                for _ in 0..days {
                    rig.now += DAY_MS;
                    self.days.push(people.clone());
                    self.report(rig, self.configured.clone(), &people);
                }
            }
            Step::Configure(people) => self.report(rig, people, &BTreeSet::new()),
            Step::Assign(who) => {
                let body = assign(&format!("p{who}@corp.example"));
                if self.assigned.insert(who) | self.removed.remove(&who) {
                    approve(rig, body);
                } else {
                    assert_eq!(rig.accept(operator(ROOT), body), Accepted::Done { changed: false });
                }
                self.first_key[who] = 0;
            }
            Step::Remove(who) => {
                let outcome = rig.run(operator(ROOT), remove(&format!("corp\\P{who}"))).outcome;
                assert_eq!(outcome.is_ok(), self.knows(who), "{outcome:?}");
                if outcome.is_ok() {
                    self.removed.insert(who);
                }
            }
        }
    }

    fn report(&mut self, rig: &mut Rig, configured: BTreeSet<usize>, active: &BTreeSet<usize>) {
        let (before, primary, today) = (self.entitled(), self.primary, self.days.len());
        self.configured = configured;
        self.announced = self.announced.filter(|(who, _)| self.qualifies(*who));
        if let Some((who, _)) = self.announced.take_if(|(_, day)| *day <= today) {
            self.primary = Some(who);
        } else if self.announced.is_none() {
            let due = today + if self.is_shared() { 7 } else { 1 };
            self.announced = active.iter().find(|who| self.qualifies(**who)).map(|who| (*who, due));
        }
        let mut added = &self.entitled() - &before;
        if self.primary != primary && !self.is_shared() {
            added.clear();
        }
        self.has_had_self_service |= !self.entitled().is_empty();

        let names: Vec<_> = self.configured.iter().map(|who| format!("CORP\\p{who}")).collect();
        let names: Vec<_> = names.iter().map(String::as_str).collect();
        let total = |who| u32::try_from(self.count(who, usize::MAX)).unwrap();
        let logins = active.iter().map(|who| login(&format!("CORP\\p{who}"), 1, total(*who)));
        let response = rig.accept(agent(1), report_with(1, &names, logins.collect()));
        let Accepted::Reported { rotation_due, .. } = response else { panic!("{response:?}") };
        assert_eq!(rotation_due.is_empty(), added.is_empty());
        if !added.is_empty() {
            self.keys += 1;
            rig.escrow(escrow_of(1, 1, self.keys, u32::from(self.keys) - 1, self.keys));
            added.into_iter().for_each(|who| self.first_key[who] = self.keys);
        }
    }
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let people = |most| prop::collection::btree_set(0..PEOPLE, 0..=most);
    let step = prop_oneof![
        12 => (0..PEOPLE, 1..30_u32).prop_map(|(who, days)| Step::Work([who].into(), days)),
        4 => (people(2), 1..20_u32).prop_map(|(people, days)| Step::Work(people, days)),
        2 => people(2).prop_map(Step::Configure),
        2 => people(0).prop_map(Step::Configure),
        1 => (0..PEOPLE).prop_map(Step::Assign),
        3 => (0..PEOPLE).prop_map(Step::Remove),
    ];
    prop::collection::vec(step, 1..12)
}

proptest! {
    #![proptest_config(property_config(32))]

    #[test]
    fn self_service_follows_the_model(steps in steps()) {
        let (mut rig, mut model) = (rig(), Model { keys: 1, ..Model::default() });
        for step in steps {
            model.run(&mut rig, step);
            for who in 0..PEOPLE {
                let found = own_keys(&rig, &format!("CORP\\p{who}"), &["CORP"]);
                prop_assert_eq!(found, model.keys_of(who));
            }
        }
    }
}
