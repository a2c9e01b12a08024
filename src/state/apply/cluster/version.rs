//! The state version: which log entries are decoded, and how the version is raised.

use bytes::Bytes;
use holdfast_core::domain::AuditOutcome;

use crate::apply::{Batch, Context, RuleResult, require_node};
use crate::codec::DecodedEntry;
use crate::{Accepted, CodecError, CommandBody, StateVersion, Store, codec};

impl<S: Store> Batch<'_, S> {
    /// Decodes the command of a log entry, with the digest of its body and the clocks. A command
    /// that requires a newer state version is treated as unreadable even by a program that could
    /// decode it, because all members must reach the same state.
    pub(in crate::apply) fn decode_command(
        &self,
        entry: &Bytes,
    ) -> Result<DecodedEntry, CodecError> {
        let (command, body_digest, reading) = codec::decode_entry(entry)?;
        let (has, needs) = (self.meta.version, command.body.required_version());
        let raises = matches!(command.body, CommandBody::RaiseVersion(_)) && needs == has.next();
        if needs > has && !raises {
            return Err(CodecError::NewerState { needs, has });
        }
        Ok((command, body_digest, reading))
    }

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
