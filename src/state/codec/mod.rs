//! Stored and forwarded bytes: the only place that knows the messages of `proto/holdfast/store/v1/store.proto`.
//!
//! Each message is one list of its fields (`message!` and its like in `fields.rs`), from which both directions come. A new field is
//! a line there, one in store.proto and one in the type.
//!
//! Decoding is strict: a missing part, a value out of its limits or an enum value that this version doesn't know is a
//! [`CodecError`], never a default. Fields are only ever added to the messages; the golden bytes in
//! `src/state/tests/golden.rs` fail when a change is not of that kind. It holds no rule of the state machine.

#[macro_use]
mod fields;

mod applied;
mod command;
mod records;
mod values;

use bytes::Bytes;
use holdfast_core::domain::FieldError;

use super::StateVersion;

pub use applied::{decode_applied, encode_applied};
pub use command::{command_time, command_version, decode_command, encode_command};

pub(super) use command::decode_entry;
pub(super) use fields::TableValue;
pub(super) use records::{grant_key, sequence_from};

/// The value of a record.
pub(super) fn encode(value: &impl TableValue) -> Bytes {
    value.encode()
}

/// What a record holds.
pub(super) fn decode<T: TableValue>(key: &[u8], value: &Bytes) -> Result<T, CodecError> {
    T::decode(key, value)
}

/// Bytes are not what this version writes.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    /// They are no message at all.
    #[error("not a message")]
    Malformed(#[source] prost::DecodeError),
    /// A part is missing.
    #[error("{0} is missing")]
    Missing(&'static str),
    /// An enum has a value that this version doesn't know.
    #[error("{field} has the unknown value {value}")]
    UnknownEnum {
        /// Its field.
        field: &'static str,
        /// The value.
        value: i32,
    },
    /// A command is of a newer version than the state.
    #[error("it needs version {needs} of the state, which has version {has}")]
    NewerState {
        /// The command's.
        needs: StateVersion,
        /// The state's.
        has: StateVersion,
    },
    /// A part is not well-formed.
    #[error("a field is not well-formed")]
    Invalid(#[from] FieldError),
}
