//! The rule that raises the state version.

use holdfast_core::domain::Right;

use crate::apply::{Batch, Context, RuleResult};
use crate::{Accepted, StateVersion};

impl Batch<'_> {
    /// Raises the state version to `version`, unless it is at least that already.
    pub(in crate::apply) fn raise_version(
        &mut self,
        context: &Context<'_>,
        version: StateVersion,
    ) -> RuleResult<Accepted> {
        if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeCluster)? {
            return Ok(accepted);
        }

        // Later log entries may require this version. Continuing without support for it would make
        // the replicas diverge.
        version.check(self.supported_version)?;

        let changed = version > self.meta.version;
        self.meta.version = self.meta.version.max(version);
        self.finish_change(context, changed)
    }
}
