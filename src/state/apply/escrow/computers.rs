//! The computers of a directory, and the imported records that follow their names.
//!
//! Only the `objectGUID` shows that a computer was renamed. Its key ids do not, because a computer
//! can write any id into the directory.

use holdfast_core::domain::{AuditAction, AuditCode, AuditOutcome, ComputerId, Right, Text};

use crate::apply::audit::fields::event;
use crate::apply::{Batch, Context, RuleResult};
use crate::query::{computer_from, computers_named_from, records_named_from};
use crate::records::{Claim, Computer, Device, keys};
use crate::{Accepted, Rejection, Table, codec};

impl Batch<'_> {
    /// Stores and removes computers. Logons change them all day, and repeating a change is
    /// harmless, so the command is neither audited nor remembered.
    pub(in crate::apply) fn update_computers(
        &mut self,
        context: &Context<'_>,
        changed: &[Computer],
        removed: &[ComputerId],
    ) -> RuleResult<Accepted> {
        if self.authorize(context, Right::ImportKeys)?.scope.is_limited() {
            return Err(Rejection::OutsideGroups.into());
        }

        for id in removed {
            if let Some(old) = computer_from(&self.txn, *id)? {
                self.txn.remove(Table::Computers, &keys::named_computer(&old))?;
                self.txn.remove(Table::Computers, &keys::computer(old.id))?;
            }
        }

        for computer in changed {
            let mut new = Computer { named_index: context.position.index, ..computer.clone() };
            if let Some(old) = computer_from(&self.txn, new.id)? {
                if is_same_name(&old.host_name, &new.host_name) {
                    new.named_index = old.named_index;
                } else {
                    self.rename_records(context, &old, &new.host_name)?;
                    self.txn.remove(Table::Computers, &keys::named_computer(&old))?;
                }
            }
            self.txn.put(Table::Computers, &keys::named_computer(&new), Default::default())?;
            self.txn.put(Table::Computers, &keys::computer(new.id), codec::encode(&new))?;
        }
        Ok(Accepted::Done { changed: true })
    }

    /// Gives the imported records of a computer its new name. The former name still finds and
    /// restricts their keys.
    fn rename_records(
        &mut self,
        context: &Context<'_>,
        computer: &Computer,
        new_name: &Text,
    ) -> RuleResult<()> {
        let mut others = computers_named_from(&self.txn, &computer.host_name)?;
        others.retain(|other| other.id != computer.id);

        // A successor can get the name before this renaming is reported.
        let had_name_first = others.iter().all(|other| other.named_index > computer.named_index);
        let is_own = |record: &Device| match record.renamed_with {
            Some(id) if id == computer.id => true,
            Some(id) if others.iter().any(|other| other.id == id) => false,
            _ => had_name_first && record.retired.is_none(),
        };

        for mut record in records_named_from(&self.txn, &computer.host_name)? {
            if record.has_agent() || !is_own(&record) {
                continue;
            }

            let id = record.id;
            record.rename(new_name);
            record.renamed_with = Some(computer.id);
            self.put_device(record);
            self.keep_claims(id, Claim::import_of_name(new_name).into_iter().collect())?;
            self.flush_devices()?;

            let fields = (id, event(AuditCode::ComputerRenamed)).into();
            self.record(context, AuditAction::Import, AuditOutcome::Ok, fields);
        }
        Ok(())
    }
}

fn is_same_name(name: &Text, other: &Text) -> bool {
    name.as_str().eq_ignore_ascii_case(other.as_str())
}
