//! The rule that raises the state version.

use holdfast_core::domain::Right;

use crate::apply::{Batch, Context, RuleResult};
use crate::{Accepted, StateVersion};

impl Batch<'_> {
    /// Raises the state version to `to`, unless it is at least that already.
    pub(in crate::apply) fn raise_version(
        &mut self,
        context: &Context<'_>,
        to: StateVersion,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeCluster)? {
            return Ok(accepted);
        }

        // Later log entries may require this version. Continuing without support for it would make
        // the replicas diverge.
        to.check(self.supported_version)?;

        let changed = to > self.meta.version;
        self.meta.version = self.meta.version.max(to);
        self.finish_change(context, changed)
    }
}
