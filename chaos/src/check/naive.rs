//! A brute-force linearizability checker that tries every order, used as an oracle for the real
//! checker.

use std::collections::BTreeSet;

use super::linear::{Op, Register, RegisterAction};

/// Returns true if a valid linearization exists.
pub(crate) fn linearizable(ops: &[Op]) -> bool {
    try_extend_order(ops, &mut Vec::new())
}

/// Returns true if `order` can be extended to a valid linearization.
fn try_extend_order(ops: &[Op], order: &mut Vec<usize>) -> bool {
    let remaining_ops: Vec<usize> = (0..ops.len()).filter(|index| !order.contains(index)).collect();

    // Operations with an unknown outcome may never have taken effect, so they need not be placed.
    if remaining_ops.iter().all(|index| ops[*index].end.is_none()) {
        return true;
    }

    for next in &remaining_ops {
        // An operation that completed before this one was invoked must come first.
        let too_early = remaining_ops
            .iter()
            .any(|other| ops[*other].end.is_some_and(|end| end < ops[*next].call));
        if too_early {
            continue;
        }

        order.push(*next);
        if replay(ops, order) && try_extend_order(ops, order) {
            return true;
        }
        order.pop();
    }

    false
}

/// Returns true if every operation in `order` is consistent with the register model.
fn replay(ops: &[Op], order: &[usize]) -> bool {
    let mut register = Register::EMPTY;
    let mut written = BTreeSet::new();
    order.iter().all(|index| match &ops[*index].action {
        RegisterAction::Write { expected, protector } => {
            let fits = register.version == *expected;
            register = Register { version: expected + 1, protector: *protector };
            written.insert(*index);
            fits
        }
        RegisterAction::Read(answer) => *answer == register,
        RegisterAction::Stale { expected, refused_write } => {
            register.version != *expected
                && refused_write.is_none_or(|write| !written.contains(&write))
        }
        RegisterAction::Effects { some, none } => {
            some.iter().all(|group| group.iter().any(|write| written.contains(write)))
                && none.iter().all(|write| !written.contains(write))
        }
    })
}
