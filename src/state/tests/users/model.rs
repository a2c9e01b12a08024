//! A reference model of who has self-service. It keeps the whole history, and knows people by
//! number instead of by name.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

const PEOPLE: usize = 4;

#[derive(Debug, Clone)]
enum Step {
    LogIn(usize),
    Configure(BTreeSet<usize>),
    Assign(usize),
    Remove(usize),
}

#[derive(Default)]
struct Model {
    /// Who logged in, with one entry for each day.
    logins: Vec<usize>,
    configured: BTreeSet<usize>,
    assigned: BTreeSet<usize>,
    removed: BTreeSet<usize>,
    only_assigned: bool,
}

impl Model {
    fn entitled(&self) -> BTreeSet<usize> {
        let configured = &self.configured - &self.removed;
        if self.only_assigned {
            return self.assigned.clone();
        }
        if !configured.is_empty() {
            return configured;
        }
        let days = |who: &usize| self.logins.iter().filter(|other| *other == who).count();
        let present = self.logins.iter().copied().filter(|who| !self.removed.contains(who));
        present.max_by_key(days).into_iter().collect()
    }

    fn knows(&self, who: usize) -> bool {
        let sets = [&self.configured, &self.assigned, &self.removed];
        self.logins.contains(&who) || sets.iter().any(|set| set.contains(&who))
    }

    fn run(&mut self, rig: &mut Rig, step: Step) {
        match step {
            Step::LogIn(who) => {
                self.logins.push(who);
                rig.now += DAY_MS;
                self.report(rig, &[(&format!("CORP\\p{who}"), rig.now)]);
            }
            Step::Configure(people) => {
                self.configured = people;
                self.report(rig, &[]);
            }
            Step::Assign(who) => {
                let body = assign(&format!("p{who}@corp.example"));
                if self.assigned.insert(who) {
                    approve(rig, body);
                } else {
                    assert_eq!(rig.accept(operator(ROOT), body), Accepted::Done { changed: false });
                }
                self.removed.remove(&who);
                self.only_assigned = true;
            }
            Step::Remove(who) => {
                let outcome = rig.run(operator(ROOT), remove(&format!("corp\\P{who}"))).outcome;
                assert_eq!(outcome.is_ok(), self.knows(who), "{outcome:?}");
                if outcome.is_ok() {
                    self.only_assigned |= self.entitled() == [who].into();
                    self.assigned.remove(&who);
                    self.removed.insert(who);
                }
            }
        }
    }

    fn report(&self, rig: &mut Rig, logins: &[(&str, u64)]) {
        let names: Vec<_> = self.configured.iter().map(|who| format!("p{who}")).collect();
        let names: Vec<_> = names.iter().map(String::as_str).collect();
        rig.accept(agent(1), report(1, &names, logins));
    }
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        8 => (0..PEOPLE).prop_map(Step::LogIn),
        3 => prop::collection::btree_set(0..PEOPLE, 0..3).prop_map(Step::Configure),
        1 => (0..PEOPLE).prop_map(Step::Assign),
        3 => (0..PEOPLE).prop_map(Step::Remove),
    ];
    prop::collection::vec(step, 1..25)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn self_service_follows_the_model(steps in steps()) {
        let (mut rig, mut model) = (rig(), Model::default());
        for step in steps {
            model.run(&mut rig, step);
            let found = (0..PEOPLE).filter(|who| has_key(&rig, &format!("CORP\\p{who}")));
            prop_assert_eq!(found.collect::<BTreeSet<_>>(), model.entitled());
        }
    }
}
