//! Checks linearizability per volume. A volume is modelled as a register of (version, key ID) that
//! escrows update by compare-and-set.
//!
//! [`search`] is the Wing and Gong algorithm with Lowe's cache of visited states. Volumes share no
//! state, so each is searched separately. A write with an unknown outcome may take effect at any
//! time after its invocation, or never. All calls with the same request ID form one write. A device
//! read is a read of each of the device's volumes. A search or a disclosure shows which writes had
//! taken effect. A stale-version refusal shows that the version differed and that this write had
//! not taken effect.

use std::collections::BTreeSet;

use uuid::Uuid;

use super::index::History;
use super::project::volumes;
use super::verdict::CheckResult;
use crate::history::{Micros, OpId};

/// Maximum number of search steps for one volume.
pub(crate) const MAX_SEARCH_STEPS: u64 = 3_000_000;

/// The model state of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Register {
    /// 0 if there is no key.
    pub(crate) version: u32,
    /// Nil if there is no key.
    pub(crate) protector: Uuid,
}

impl Register {
    pub(crate) const EMPTY: Self = Self { version: 0, protector: Uuid::nil() };
}

/// An operation's effect on a register, or its observation of it. Writes are identified by their
/// index in the list of operations.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RegisterAction {
    /// Sets the next version if the current version is `expected`.
    Write { expected: u32, protector: Uuid },
    /// A read that returned this state.
    Read(Register),
    /// A refusal for a version mismatch; `refused_write` had not taken effect.
    Stale { expected: u32, refused_write: Option<usize> },
    /// At least one write of each group in `some` had taken effect, and no write in `none`.
    Effects { some: Vec<Vec<usize>>, none: Vec<usize> },
}

/// An operation on one register.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Op {
    pub(crate) id: OpId,
    pub(crate) call: Micros,
    /// Completion time; `None` if the operation may take effect at any later time, or never.
    pub(crate) end: Option<Micros>,
    pub(crate) action: RegisterAction,
}

/// The result of a linearizability search.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SearchResult {
    /// A valid linearization exists.
    Linearizable,
    /// No linearization exists. The longest valid prefix had `placed` operations and ended in state
    /// `register`, with `next` as the candidates for the next operation.
    Nothing { placed: usize, register: Register, next: Vec<usize> },
    /// The search reached its step limit.
    Undecided,
}

/// Returns the register after an operation, or `None` if the operation cannot be linearized next.
fn apply(action: &RegisterAction, register: Register, done: &OpSet) -> Option<Register> {
    match action {
        RegisterAction::Write { expected, protector } => (register.version == *expected)
            .then(|| Register { version: expected.saturating_add(1), protector: *protector }),
        RegisterAction::Read(answer) => (register == *answer).then_some(register),
        RegisterAction::Stale { expected, refused_write } => {
            let had_effect = refused_write.is_some_and(|write| done.has(write));
            (register.version != *expected && !had_effect).then_some(register)
        }
        RegisterAction::Effects { some, none } => {
            let has_required = some.iter().all(|group| group.iter().any(|write| done.has(*write)));
            (has_required && !none.iter().any(|write| done.has(*write))).then_some(register)
        }
    }
}

/// A bit set of operation indices.
#[derive(Debug, Clone, Default)]
struct OpSet {
    words: Vec<u64>,
}

impl OpSet {
    fn empty(operations: usize) -> Self {
        Self { words: vec![0; operations.div_ceil(64)] }
    }

    const fn word_and_mask(index: usize) -> (usize, u64) {
        (index / 64, 1 << (index % 64))
    }

    fn has(&self, index: usize) -> bool {
        let (word, bit) = Self::word_and_mask(index);
        self.words.get(word).is_some_and(|word| word & bit != 0)
    }

    fn flip(&mut self, index: usize) {
        let (word, bit) = Self::word_and_mask(index);
        if let Some(word) = self.words.get_mut(word) {
            *word ^= bit;
        }
    }

    /// Returns a compact canonical form: leading full words are replaced by their count, and
    /// trailing empty words are omitted.
    fn compact(&self) -> (usize, Box<[u64]>) {
        let full = self.words.iter().take_while(|word| **word == u64::MAX).count();
        let end = self.words.iter().rposition(|word| *word != 0).map_or(0, |last| last + 1);
        (full, self.words.get(full..end).unwrap_or_default().into())
    }
}

/// Invocations and completions in time order, as a doubly linked list that supports removing and
/// restoring items.
struct EventList {
    items: Vec<Item>,
    next: Vec<usize>,
    previous: Vec<usize>,
    /// Positions of each operation's invocation and completion in the list.
    positions: Vec<Positions>,
}

/// The indices of an operation's items in an [`EventList`].
#[derive(Clone, Copy)]
struct Positions {
    call: usize,
    end: Option<usize>,
}

#[derive(Debug, Clone, Copy)]
enum Item {
    Head,
    Call(usize),
    End,
}

/// An operation's invocation or completion.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Moment {
    at: Micros,
    is_end: bool,
    op: usize,
}

impl EventList {
    fn new(ops: &[Op]) -> Self {
        let mut moments = Vec::with_capacity(ops.len().saturating_mul(2));
        for (index, op) in ops.iter().enumerate() {
            // At equal times, invocations sort first. The two operations then overlap, which
            // permits more orders.
            moments.push(Moment { at: op.call, is_end: false, op: index });
            moments.extend(op.end.map(|at| Moment { at, is_end: true, op: index }));
        }
        moments.sort_unstable();

        let mut positions = vec![Positions { call: 0, end: None }; ops.len()];
        let mut items = vec![Item::Head];
        for Moment { is_end, op, .. } in moments {
            let at = items.len();
            items.push(if is_end { Item::End } else { Item::Call(op) });
            if let Some(position) = positions.get_mut(op) {
                if is_end { position.end = Some(at) } else { position.call = at }
            }
        }

        let length = items.len();
        let next = (0..length).map(|at| (at + 1) % length).collect();
        let previous = (0..length).map(|at| (at + length - 1) % length).collect();
        Self { items, next, previous, positions }
    }

    fn after(&self, at: usize) -> usize {
        self.next.get(at).copied().unwrap_or(0)
    }

    fn before(&self, at: usize) -> usize {
        self.previous.get(at).copied().unwrap_or(0)
    }

    fn link(&mut self, left: usize, right: usize) {
        if let Some(next) = self.next.get_mut(left) {
            *next = right;
        }
        if let Some(previous) = self.previous.get_mut(right) {
            *previous = left;
        }
    }

    fn take(&mut self, op: usize) {
        let Some(&Positions { call, end }) = self.positions.get(op) else { return };
        for at in [Some(call), end].into_iter().flatten() {
            self.link(self.before(at), self.after(at));
        }
    }

    fn put_back(&mut self, op: usize) {
        let Some(&Positions { call, end }) = self.positions.get(op) else { return };
        for at in [end, Some(call)].into_iter().flatten() {
            let left = self.before(at);
            let right = self.after(at);
            self.link(left, at);
            self.link(at, right);
        }
    }

    /// Returns the operations that could be linearized next.
    fn candidates(&self) -> Vec<usize> {
        let mut candidates = Vec::new();
        let mut at = self.after(0);
        while let Some(Item::Call(op)) = self.items.get(at) {
            candidates.push(*op);
            at = self.after(at);
        }
        candidates
    }
}

/// The longest valid prefix that a search has found, as reported in [`SearchResult::Nothing`].
struct LongestPrefix {
    placed: usize,
    register: Register,
    next: Vec<usize>,
}

/// Searches for an order of the operations that is consistent with the register model and with real
/// time.
pub(crate) fn search(ops: &[Op], steps: u64) -> SearchResult {
    let mut list = EventList::new(ops);
    let mut done = OpSet::empty(ops.len());
    let mut register = Register::EMPTY;
    let mut stack: Vec<(usize, Register)> = Vec::new();
    let mut seen = BTreeSet::new();
    let mut furthest = LongestPrefix { placed: 0, register, next: list.candidates() };
    let mut at = list.after(0);

    for _ in 0..steps {
        match list.items.get(at) {
            // No completion is left, so the remaining operations may never have taken effect.
            None | Some(Item::Head) => return SearchResult::Linearizable,
            Some(&Item::Call(op)) => {
                let after = ops.get(op).and_then(|op| apply(&op.action, register, &done));
                if let Some(after) = after {
                    done.flip(op);
                    if seen.insert((done.compact(), after)) {
                        stack.push((op, register));
                        register = after;
                        list.take(op);
                        if stack.len() > furthest.placed {
                            furthest =
                                LongestPrefix { placed: stack.len(), register, next: Vec::new() };
                        }
                        at = list.after(0);
                        continue;
                    }
                    done.flip(op);
                }

                at = list.after(at);
            }
            Some(Item::End) => {
                if stack.len() == furthest.placed && furthest.next.is_empty() {
                    furthest.next = list.candidates();
                }

                // An operation completed before it could be placed, so the last choice is undone.
                let Some((op, before)) = stack.pop() else {
                    let LongestPrefix { placed, register, next } = furthest;
                    return SearchResult::Nothing { placed, register, next };
                };
                list.put_back(op);
                done.flip(op);
                register = before;
                at = list.after(list.positions.get(op).map_or(0, |position| position.call));
            }
        }
    }

    SearchResult::Undecided
}

pub(crate) fn check(history: &History<'_>) -> CheckResult {
    check_with(history, MAX_SEARCH_STEPS)
}

fn check_with(history: &History<'_>, steps: u64) -> CheckResult {
    let claim =
        "every volume behaves like one register that changes by compare-and-set, in real time";
    let mut result = CheckResult::new("linear", claim, "operations on volumes");

    let mut undecided = Vec::new();
    for volume in volumes(history) {
        for (op, problem) in &volume.impossible {
            result.violate([*op], problem.clone());
        }

        result.checked = result.checked.saturating_add(volume.ops.len() as u64);
        match search(&volume.ops, steps) {
            SearchResult::Linearizable => {}
            SearchResult::Undecided => undecided.push(volume.id.to_string()),
            SearchResult::Nothing { placed, register, next } => {
                let stuck: Vec<_> = next.iter().filter_map(|at| volume.ops.get(*at)).collect();
                let total = volume.ops.len();
                let id = volume.id;
                let version = register.version;
                let descriptions: Vec<_> = stuck.iter().map(|op| describe_op(op)).collect();

                result.violate(
                    stuck.iter().map(|op| op.id),
                    format!(
                        "volume {id}: no order of its {total} operations explains the responses; \
                         after {placed} of them it holds version {version}, and none of these \
                         can be next: {}",
                        descriptions.join("; ")
                    ),
                );
            }
        }
    }

    if let Some(first) = undecided.first() {
        let count = undecided.len();
        result.undecided(format!(
            "{count} volumes were undecided after {steps} steps, for example {first}"
        ));
    }

    result
}

fn describe_op(op: &Op) -> String {
    let description = match &op.action {
        RegisterAction::Write { expected, .. } => format!("escrow of version {}", expected + 1),
        RegisterAction::Read(answer) => format!("read of version {}", answer.version),
        RegisterAction::Stale { expected, .. } => {
            format!("refusal because the version is not {expected}")
        }
        RegisterAction::Effects { some, none } => {
            format!("a response that includes {} keys and lacks {}", some.len(), none.len())
        }
    };

    format!("call {} ({description})", op.id)
}

#[cfg(test)]
mod tests;
