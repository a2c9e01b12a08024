//! Varies the caller, the state and the time of the tests' commands for the recording. It then also
//! holds the permissions, classes and deadlines that no test states for that command.

use std::collections::BTreeSet;

use holdfast_core::domain::{Actor, AuditDetails, DAY_MS, Detail, LoginClaims, Mode, Role, Salt};
use parking_lot::Mutex;

use super::player::{History, Player, Step, StoredRecord};
use crate::testing::*;
use crate::tests::access::oidc::person;
use crate::{Accepted, Command, CommandBody, StateVersion, Transition, codec};

/// How far ahead deadlines are searched.
const HORIZON_MS: u64 = 4000 * DAY_MS;
/// Maximum number of deadlines that are recorded for one entry.
const MAX_DEADLINES: usize = 3;

/// The kinds of entries that have been varied.
static VARIED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Returns the variations of a step, unless a similar step has been varied.
pub(super) fn variations(before: &[StoredRecord], step: &Step) -> Vec<History> {
    let command = step.command.as_ref().and_then(|bytes| codec::decode_command(bytes).ok());
    let (Some(command), Some(outcome)) = (command, step.outcome()) else { return Vec::new() };
    let original = Original { before, step, command };
    let is_first =
        |kind: String| VARIED.lock().insert(format!("{:?} {kind}", step.command_number()));

    let mut histories = Vec::new();
    if is_first(shape(step)) {
        histories.extend(original.around_deadlines());
    }

    let has_changed = outcome != Ok(Accepted::Done { changed: false });
    let actor = &original.command.actor;
    let body = &original.command.body;
    let kind = (body.audit_action(), body.can_wait(), has_changed, is_machine(actor));
    if outcome.is_ok() && is_first(format!("{kind:?}")) {
        histories.push(original.by_other_callers());
        histories.extend(original.in_other_states());
    }

    histories
}

const fn is_machine(actor: &Actor) -> bool {
    matches!(actor, Actor::Node(_) | Actor::Agent(_))
}

/// Describes the effect of a step without its values.
fn shape(step: &Step) -> String {
    let effect = step.effect.clone().unwrap_or_default();
    let audit: BTreeSet<_> = effect.audit.iter().map(|line| line.split(' ').next()).collect();
    format!("{audit:?} {:?}", effect.tables.keys())
}

/// A command of a test, with the state before it.
struct Original<'a> {
    before: &'a [StoredRecord],
    step: &'a Step,
    command: Command,
}

impl Original<'_> {
    fn branch(&self, name: &str) -> Branch<'_> {
        let player = Player::open(self.before, StateVersion::NEWEST).unwrap();
        let history = History { name: name.to_owned(), ..History::default() };
        Branch { original: self, player, history }
    }

    /// Sends the command in the last millisecond before, and the first after, its effect changes.
    fn around_deadlines(&self) -> Vec<History> {
        let sent_at = |ms: u64| {
            let mut branch = self.branch(&format!("at {ms} ms"));
            branch.apply(&Command { time: at(ms), ..self.command.clone() });
            branch
        };
        let effect_at = |ms: u64| {
            let branch = sent_at(ms);
            (shape(&branch.history.steps[0]), branch.player.written_bytes())
        };

        let mut early = self.branch("").player.meta().time.as_millis().saturating_add(1);
        let end = early.saturating_add(HORIZON_MS);
        let mut histories = Vec::new();
        for _ in 0..MAX_DEADLINES {
            let first = effect_at(early);
            let mut late = end;
            if first == effect_at(late) {
                break;
            }

            while late - early > 1 {
                let middle = early.midpoint(late);
                if effect_at(middle) == first {
                    early = middle;
                } else {
                    late = middle;
                }
            }

            histories.extend([sent_at(early).history, sent_at(late).history]);
            early = late;
        }

        histories
    }

    fn by_other_callers(&self) -> History {
        let mut branch = self.branch("by other callers");
        let body = &self.command.body;
        for actor in [operator("stranger"), agent(99), node(1)] {
            branch.send(actor, body.clone());
        }

        if !is_machine(&self.command.actor) {
            let roles = [Role::AdvancedHelpDesk, Role::Auditor, Role::Administrator];
            for role in roles {
                branch.agree(grant_to_group(role));
            }
            for (lacks_second_factor, is_self_service_only) in [(false, true), (true, false)] {
                let claims =
                    LoginClaims { lacks_second_factor, is_self_service_only, ..in_groups(roles) };
                branch.apply(&Command { claims, ..branch.command(person("login"), body.clone()) });
            }

            for role in [Role::AdvancedHelpDesk, Role::DataMigration] {
                branch.agree(grant_for("limited", role, &["elsewhere"]));
            }
            branch.send(operator("limited"), body.clone());

            for role in Role::ALL.into_iter().filter(|role| *role != Role::Administrator) {
                branch.agree(grant(role.as_str(), role));
                branch.send(operator(role.as_str()), body.clone());
            }
        }

        branch.send(operator(ROOT), body.clone());
        branch.history
    }

    fn in_other_states(&self) -> Vec<History> {
        let two_person_mode =
            || vec![grant(RUTH, Role::Administrator), CommandBody::SetMode(Mode::TwoPerson)];
        let mark = |transition| vec![change_state(1, transition)];
        let restore = CommandBody::Restore {
            details: AuditDetails::of(Detail::BackupTimeMs, 2),
            state_time: at(1),
            devices: 1,
        };
        let states = [
            ("retried", Vec::new()),
            ("in two-person mode", two_person_mode()),
            (
                "in two-person mode, with a hold",
                [two_person_mode(), mark(Transition::PlaceHold)].concat(),
            ),
            ("with a lost device", mark(Transition::MarkLost)),
            ("with a retired device", mark(Transition::Retire)),
            ("while sealed", vec![seal("incident")]),
            ("after a restore", vec![restore]),
        ];

        let vary = |(name, preparation): (&str, Vec<CommandBody>)| {
            let mut branch = self.branch(name);
            if preparation.is_empty() {
                branch.apply(&self.command);
            }
            for body in preparation {
                branch.agree(body);
            }

            let salt = Salt([7; 16]);
            let address = Some(std::net::IpAddr::from([192, 0, 2, 1]));
            branch.apply(&Command { salt, address, ..self.command.clone() });
            branch.approve_if_held();
            branch.history
        };

        states.into_iter().map(vary).collect()
    }
}

/// A variation that is being recorded.
struct Branch<'a> {
    original: &'a Original<'a>,
    player: Player,
    history: History,
}

impl Branch<'_> {
    fn apply(&mut self, command: &Command) {
        let mut step = self.original.step.clone();
        step.index += self.history.steps.len() as u64;
        step.command = Some(codec::encode_command(command));
        step.groups
            .extend(command.body.named_groups().iter().map(|group| group.as_str().to_owned()));

        step.effect = self.player.play(&step).ok();
        self.history.steps.push(step);
    }

    fn command(&self, actor: Actor, body: CommandBody) -> Command {
        let request_id = request(u64::MAX - self.history.steps.len() as u64);
        let certificate = None;
        let claims = LoginClaims::default();
        Command { actor, body, request_id, certificate, claims, ..self.original.command.clone() }
    }

    fn send(&mut self, actor: Actor, body: CommandBody) {
        self.apply(&self.command(actor, body));
    }

    fn agree(&mut self, body: CommandBody) {
        self.send(operator(ROOT), body);
        self.approve_if_held();
    }

    fn approve_if_held(&mut self) {
        if let Some(Ok(Accepted::Held(held))) = self.history.steps.last().and_then(Step::outcome) {
            self.send(operator(RUTH), CommandBody::ApproveChange(held.id));
        }
    }
}
