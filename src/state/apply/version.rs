//! The version of the state: what is read of the log, and how it rises.

use bytes::Bytes;
use holdfast_core::domain::AuditOutcome;

use super::facts::{Facts, action_of};
use super::{Batch, Context, Ruled, own_node};
use crate::{Accepted, CodecError, Command, CommandBody, StateVersion, Store, codec};

impl<S: Store> Batch<'_, S> {
    /// The command of an entry, and the digest of its body. One that needs a newer version than the state has is none, also to a program
    /// that could read it: all members have to come to the same state.
    pub(super) fn read(&self, entry: &Bytes) -> Result<(Command, [u8; 32]), CodecError> {
        let (command, body_digest) = codec::decode_entry(entry)?;
        let (has, needs) = (self.heads.version, command.body.needs());
        let raises = matches!(command.body, CommandBody::RaiseVersion(_)) && needs == has.next();
        if needs > has && !raises {
            return Err(CodecError::NewerState { needs, has });
        }
        Ok((command, body_digest))
    }

    /// The leader raises the version. Two leaders may both have proposed it: the second time changes nothing.
    pub(super) fn raise_version(
        &mut self,
        context: &Context<'_>,
        to: StateVersion,
    ) -> Ruled<Accepted> {
        own_node(context)?;
        // What follows in the log may be of this version. To go on without it would split the state.
        to.check(self.knows)?;
        if to > self.heads.version {
            self.heads.version = to;
            let body = &context.command.body;
            self.record(context, action_of(body), AuditOutcome::Ok, Facts::of_body(body));
        }
        Ok(Accepted::Recorded)
    }
}
