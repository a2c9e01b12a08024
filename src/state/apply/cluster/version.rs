//! The rule that raises the state version.

use holdfast_core::domain::AuditOutcome;

use crate::apply::{Batch, Context, RuleResult, require_node};
use crate::{Accepted, StateVersion, Store};

impl<S: Store> Batch<'_, S> {
    /// Raises the state version. If two leaders both proposed this, the second command changes
    /// nothing.
    pub(in crate::apply) fn raise_version(
        &mut self,
        context: &Context<'_>,
        to: StateVersion,
    ) -> RuleResult<Accepted> {
        require_node(context)?;
        // Later log entries may require this version. Continuing without support for it would make
        // the replicas diverge.
        to.check(self.supported_version)?;
        if to > self.meta.version {
            self.meta.version = to;
            let body = &context.command.body;
            self.record(context, body.audit_action(), AuditOutcome::Ok, body.audit_fields());
        }
        Ok(Accepted::Recorded)
    }
}
