//! Checks linearizability per volume. A volume is modelled as a register of (version, key ID) that
//! escrows update by compare-and-set.
//!
//! [`search`] is the Wing and Gong algorithm with Lowe's cache of visited states. Volumes share no
//! state, so each is searched separately. A write with an unknown outcome may take effect at any
//! time after its invocation, or never. All calls with the same request ID form one write. A device
//! read is a read of each of the device's volumes. A search or a disclosure shows which writes had
//! taken effect. A stale-version refusal shows that the volume's version was not the expected
//! version, and that the refused write had not taken effect.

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
        RegisterAction::Write { expected, protector } => {
            let next = Register { version: expected.saturating_add(1), protector: *protector };
            (register.version == *expected).then_some(next)
        }
        RegisterAction::Read(answer) => (register == *answer).then_some(register),
        RegisterAction::Stale { expected, refused_write } => {
            let had_effect = refused_write.is_some_and(|write| done.has(write));
            let is_stale = register.version != *expected && !had_effect;
            is_stale.then_some(register)
        }
        RegisterAction::Effects { some, none } => {
            let has_required = some.iter().all(|group| group.iter().any(|write| done.has(*write)));
            if !has_required || none.iter().any(|write| done.has(*write)) {
                return None;
            }
            Some(register)
        }
    }
}

/// A bit set of operation indices.
#[derive(Debug, Clone, Default)]
struct OpSet {
    words: Vec<u64>,
}

/// The canonical form of an [`OpSet`].
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CompactOpSet {
    full_words: usize,
    other_words: Box<[u64]>,
}

impl OpSet {
    fn empty(operations: usize) -> Self {
        Self { words: vec![0; operations.div_ceil(64)] }
    }

    const fn mask(index: usize) -> u64 {
        1 << (index % 64)
    }

    fn has(&self, index: usize) -> bool {
        self.words.get(index / 64).is_some_and(|word| word & Self::mask(index) != 0)
    }

    fn flip(&mut self, index: usize) {
        if let Some(word) = self.words.get_mut(index / 64) {
            *word ^= Self::mask(index);
        }
    }

    /// Returns a compact canonical form: leading full words are replaced by their count, and
    /// trailing empty words are omitted.
    fn compact(&self) -> CompactOpSet {
        let full_words = self.words.iter().take_while(|word| **word == u64::MAX).count();
        let end = self.words.iter().rposition(|word| *word != 0).map_or(0, |last| last + 1);

        // The range is always valid, because every full word is nonzero and so lies before `end`.
        let other_words = self.words.get(full_words..end).unwrap_or_default().into();
        CompactOpSet { full_words, other_words }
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
            if let Some(end) = op.end {
                moments.push(Moment { at: end, is_end: true, op: index });
            }
        }
        moments.sort_unstable();

        let mut positions = vec![Positions { call: 0, end: None }; ops.len()];
        let mut items = vec![Item::Head];
        for Moment { is_end, op, .. } in moments {
            let index = items.len();
            items.push(if is_end { Item::End } else { Item::Call(op) });
            if let Some(position) = positions.get_mut(op) {
                if is_end { position.end = Some(index) } else { position.call = index }
            }
        }

        // The list is circular, and index 0 is the head.
        let length = items.len();
        let next = (0..length).map(|index| (index + 1) % length).collect();
        let previous = (0..length).map(|index| (index + length - 1) % length).collect();
        Self { items, next, previous, positions }
    }

    fn after(&self, index: usize) -> usize {
        // The fallback is unreachable, because every item has a link in `next`.
        self.next.get(index).copied().unwrap_or(0)
    }

    fn before(&self, index: usize) -> usize {
        // The fallback is unreachable, because every item has a link in `previous`.
        self.previous.get(index).copied().unwrap_or(0)
    }

    fn link(&mut self, left: usize, right: usize) {
        if let Some(next) = self.next.get_mut(left) {
            *next = right;
        }
        if let Some(previous) = self.previous.get_mut(right) {
            *previous = left;
        }
    }

    /// Unlinks an operation's items. The items keep their own links, so that `put_back` can
    /// restore them.
    fn unlink_op(&mut self, op: usize) {
        let Some(&Positions { call, end }) = self.positions.get(op) else { return };
        for index in [Some(call), end].into_iter().flatten() {
            self.link(self.before(index), self.after(index));
        }
    }

    /// Restores the operation that was unlinked last. Its items are relinked in reverse order,
    /// because their saved links are valid only for the list as it was when each was unlinked.
    fn put_back(&mut self, op: usize) {
        let Some(&Positions { call, end }) = self.positions.get(op) else { return };
        for index in [end, Some(call)].into_iter().flatten() {
            let left = self.before(index);
            let right = self.after(index);
            self.link(left, index);
            self.link(index, right);
        }
    }

    /// Returns the operations that could be linearized next.
    fn candidates(&self) -> Vec<usize> {
        let mut candidates = Vec::new();
        let mut index = self.after(0);
        while let Some(Item::Call(op)) = self.items.get(index) {
            candidates.push(*op);
            index = self.after(index);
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

/// An operation that a search has placed, and the register before it.
struct Choice {
    op: usize,
    previous_register: Register,
}

/// Searches for an order of the operations that is consistent with the register model and with real
/// time.
pub(crate) fn search(ops: &[Op], steps: u64) -> SearchResult {
    let mut list = EventList::new(ops);
    let mut done = OpSet::empty(ops.len());
    let mut register = Register::EMPTY;
    let mut stack: Vec<Choice> = Vec::new();
    let mut visited_states = BTreeSet::new();
    let mut furthest = LongestPrefix { placed: 0, register, next: list.candidates() };
    let mut cursor = list.after(0);

    // A depth-first search with backtracking. The list holds the operations that are not placed
    // yet, and `cursor` points to the next candidate.
    for _ in 0..steps {
        match list.items.get(cursor) {
            // The cursor reached the end of the list without meeting a completion. All remaining
            // operations therefore have an unknown outcome, and may never have taken effect.
            None | Some(Item::Head) => return SearchResult::Linearizable,
            Some(&Item::Call(op)) => {
                let next_register = ops.get(op).and_then(|op| apply(&op.action, register, &done));
                if let Some(next_register) = next_register {
                    // If the same set of operations has led to the same register before, the search
                    // from that state has already failed and is not repeated.
                    done.flip(op);
                    let is_new_state = visited_states.insert((done.compact(), next_register));
                    if is_new_state {
                        stack.push(Choice { op, previous_register: register });
                        register = next_register;
                        list.unlink_op(op);
                        if stack.len() > furthest.placed {
                            furthest =
                                LongestPrefix { placed: stack.len(), register, next: Vec::new() };
                        }
                        cursor = list.after(0);
                        continue;
                    }
                    done.flip(op);
                }

                cursor = list.after(cursor);
            }
            Some(Item::End) => {
                if stack.len() == furthest.placed && furthest.next.is_empty() {
                    furthest.next = list.candidates();
                }

                // An operation completed before it could be placed, so the last choice is undone.
                let Some(Choice { op, previous_register }) = stack.pop() else {
                    let LongestPrefix { placed, register, next } = furthest;
                    return SearchResult::Nothing { placed, register, next };
                };
                list.put_back(op);
                done.flip(op);
                register = previous_register;

                // The fallback is unreachable, because `positions` has an entry for every
                // operation.
                cursor = list.after(list.positions.get(op).map_or(0, |position| position.call));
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
        for anomaly in &volume.impossible {
            result.violate([anomaly.op], anomaly.problem.clone());
        }

        result.checked = result.checked.saturating_add(volume.ops.len() as u64);
        match search(&volume.ops, steps) {
            SearchResult::Linearizable => {}
            SearchResult::Undecided => undecided.push(volume.id.to_string()),
            SearchResult::Nothing { placed, register, next } => {
                let stuck_ops: Vec<_> =
                    next.iter().filter_map(|index| volume.ops.get(*index)).collect();
                let total = volume.ops.len();
                let id = volume.id;
                let version = register.version;
                let descriptions: Vec<_> = stuck_ops.iter().map(|op| describe_op(op)).collect();

                result.violate(
                    stuck_ops.iter().map(|op| op.id),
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
