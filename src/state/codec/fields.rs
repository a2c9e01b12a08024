//! How values and messages are turned into one another: a trait for a single field, and macros that make both directions of a
//! message from one list of its fields.

use std::collections::BTreeSet;

use bytes::Bytes;
use holdfast_core::domain::{FieldError, Timestamp};
use prost::Message;

use super::CodecError;

/// A value that is stored as an `S`: a number, a text, bytes or a message.
pub(super) trait Codec<S>: Sized {
    /// What is stored.
    fn to_stored(&self) -> S;

    /// The value of what is stored. Errors name `field`.
    fn from_stored(stored: S, field: &'static str) -> Result<Self, CodecError>;
}

/// What a table holds. What a record's key says is not repeated in its value.
pub(crate) trait TableValue: Sized {
    /// The record's value.
    fn encode(&self) -> Bytes;

    /// From a record.
    fn decode(key: &[u8], value: &Bytes) -> Result<Self, CodecError>;
}

/// The bytes of a message. Encoding into a growing buffer can't fail.
pub(super) fn to_bytes<M: Message>(message: &M) -> Bytes {
    message.encode_to_vec().into()
}

/// A message from its bytes, whose memory its own bytes fields share.
pub(super) fn from_bytes<M: Message + Default>(bytes: &Bytes) -> Result<M, CodecError> {
    M::decode(bytes.clone()).map_err(CodecError::Malformed)
}

/// A part that has to be there.
pub(super) fn required<T>(part: Option<T>, field: &'static str) -> Result<T, CodecError> {
    part.ok_or(CodecError::Missing(field))
}

/// Refuses `field` if it is not right.
pub(super) fn ensure(
    right: bool,
    field: &'static str,
    what: &'static str,
) -> Result<(), FieldError> {
    if right { Ok(()) } else { Err(FieldError::new(field, what)) }
}

/// The value, if `check` finds no fault in it.
pub(super) fn checked<T>(
    value: T,
    check: impl FnOnce(&T) -> Result<(), FieldError>,
) -> Result<T, CodecError> {
    check(&value)?;
    Ok(value)
}

/// The fields of a type that a message has by the same names; then, after a `;`, those that it has by others: `field: part`, or
/// `(field, field): part` and `field: (part, part)` where they don't go one by one.
macro_rules! fields {
    (to $value:ident $message:ident {
        $($same:ident),* $(,)?
        $(; $($($field:ident)? $(($($fields:ident),+))?
            : $($part:ident)? $(($($parts:ident),+))?),+ $(,)?)?
    }) => {{
        $(let $same = Codec::to_stored(&$value.$same);)*
        $($(let ($($part)? $($($parts),+)?) =
            Codec::to_stored(&($($value.$field)? $($($value.$fields),+)?));)+)?
        pb::$message { $($same,)* $($($($part,)? $($($parts,)+)?)+)? }
    }};
    (from $stored:ident $(($id:ident))* {
        $($same:ident),* $(,)?
        $(; $($($field:ident)? $(($($fields:ident),+))?
            : $($part:ident)? $(($($parts:ident),+))?),+ $(,)?)?
    }) => {{
        $(let $same = Codec::from_stored($stored.$same, stringify!($same))?;)*
        $($(let ($($field)? $($($fields),+)?) = Codec::from_stored(
            ($($stored.$part)? $($($stored.$parts),+)?),
            stringify!($($part)? $($($parts),+)?),
        )?;)+)?
        Self { $($id,)* $($same,)* $($($($field,)? $($($fields,)+)?)+)? }
    }};
}

/// Both directions of messages, each from one list of [`fields`], with what else has to hold of it.
macro_rules! message {
    ($($type:ident = $message:ident $fields:tt $(check $check:expr)?;)+) => {$(
        #[allow(unused_parens, reason = "one field, or several in parentheses")]
        impl Codec<pb::$message> for $type {
            fn to_stored(&self) -> pb::$message {
                fields!(to self $message $fields)
            }

            fn from_stored(stored: pb::$message, _: &'static str) -> Result<Self, CodecError> {
                let value = fields!(from stored $fields);
                $(let value = checked(value, $check)?;)?
                Ok(value)
            }
        }
        required!($type = $message);
    )+};
}

/// The same for values of tables some of whose fields are in the record's key, from which a function reads them.
macro_rules! keyed {
    ($($type:ident[$($id:ident),+: $read:path] = $message:ident $fields:tt $(check $check:expr)?;)+) => {$(
        #[allow(unused_parens, reason = "one field, or several in parentheses")]
        impl TableValue for $type {
            fn encode(&self) -> Bytes {
                to_bytes(&fields!(to self $message $fields))
            }

            fn decode(key: &[u8], value: &Bytes) -> Result<Self, CodecError> {
                let stored: pb::$message = from_bytes(value)?;
                let ($($id),+) = $read(key)?;
                let value = fields!(from stored $(($id))+ $fields);
                $(let value = checked(value, $check)?;)?
                Ok(value)
            }
        }
    )+};
}

/// Values of tables that are messages as they stand, with the field's name where that matters.
macro_rules! keyless {
    ($($type:ty = $message:ident $($field:literal)?;)+) => {$(
        impl TableValue for $type {
            fn encode(&self) -> Bytes {
                to_bytes::<pb::$message>(&self.to_stored())
            }

            fn decode(_: &[u8], value: &Bytes) -> Result<Self, CodecError> {
                Self::from_stored(from_bytes::<pb::$message>(value)?, concat!($($field)?))
            }
        }
    )+};
}

/// Both directions of a `oneof`, and of the message that it is `in` if that has nothing else. A variant is stored as
/// - `Variant`: nothing more to say,
/// - `Variant(value)` or `Variant[field]`: what that value is stored as,
/// - `Variant { field: part } as Message`: a message of its own.
///
/// One has to be there, unless a variant stands for none (`else`).
macro_rules! choice {
    ($type:ident = $module:ident::$choice:ident $(in $message:ident.$part:ident)? { $(
        $variant:ident $(($value:ident))? $([$only:ident])?
        $({ $($field:tt: $its:ident),+ } as $inner:ident)? = $stored:ident
    ),+ $(,)? } $(else $none:ident)? $(check $check:expr)?) => {
        impl Codec<Option<pb::$module::$choice>> for $type {
            fn to_stored(&self) -> Option<pb::$module::$choice> {
                use pb::$module::$choice;
                match self {
                    $(Self::$variant $(($value))? $({ $only })? $({ $($field: $its),+ })? => {
                        let stored = choice!(to $($value)? $($only)? $($inner $($its)+)?);
                        Some($choice::$stored(stored))
                    })+
                    $(Self::$none => None,)?
                }
            }

            fn from_stored(
                stored: Option<pb::$module::$choice>,
                _field: &'static str,
            ) -> Result<Self, CodecError> {
                use pb::$module::$choice;
                let value = match stored {
                    $(Some($choice::$stored(_stored)) => Self::$variant
                        $((Codec::from_stored(_stored, stringify!($value))?))?
                        $({ $only: Codec::from_stored(_stored, stringify!($only))? })?
                        $({ $($field: Codec::from_stored(_stored.$its, stringify!($its))?),+ })?,
                    )+
                    None => choice!(none _field $($none)?),
                };
                $(let value = checked(value, $check)?;)?
                Ok(value)
            }
        }
        $(
            impl Codec<pb::$message> for $type {
                fn to_stored(&self) -> pb::$message {
                    pb::$message { $part: self.to_stored() }
                }

                fn from_stored(stored: pb::$message, _: &'static str) -> Result<Self, CodecError> {
                    Self::from_stored(stored.$part, stringify!($part))
                }
            }
            required!($type = $message);
        )?
    };
    (to) => { pb::Empty {} };
    (to $value:ident) => { Codec::to_stored($value) };
    (to $inner:ident $($its:ident)+) => { pb::$inner { $($its: Codec::to_stored($its)),+ } };
    (none $field:ident) => { return Err(CodecError::Missing($field)) };
    (none $field:ident $none:ident) => { Self::$none };
}

/// A message within another one may be missing there, which only an `Option` allows.
macro_rules! required {
    ($($type:ident = $message:ident),+) => {$(
        impl Codec<Option<pb::$message>> for $type {
            fn to_stored(&self) -> Option<pb::$message> {
                Some(self.to_stored())
            }

            fn from_stored(
                stored: Option<pb::$message>,
                field: &'static str,
            ) -> Result<Self, CodecError> {
                Self::from_stored(required(stored, field)?, field)
            }
        }
    )+};
}

/// Both directions one by one.
macro_rules! by_hand {
    ($($type:ty = $stored:ty {
        to |$value:ident| $to:expr,
        from |$from:pat_param, $field:pat_param| $back:expr,
    })+) => {$(
        impl Codec<$stored> for $type {
            fn to_stored(&self) -> $stored {
                let $value = self;
                $to
            }

            fn from_stored($from: $stored, $field: &'static str) -> Result<Self, CodecError> {
                $back
            }
        }
    )+};
}

macro_rules! as_they_are {
    ($($type:ty),+) => {$(
        impl Codec<Self> for $type {
            fn to_stored(&self) -> Self {
                Clone::clone(self)
            }

            fn from_stored(stored: Self, _: &'static str) -> Result<Self, CodecError> {
                Ok(stored)
            }
        }
    )+};
}

as_they_are!(bool, u32, u64, Bytes);

impl<T: Codec<S>, S> Codec<Option<S>> for Option<T> {
    fn to_stored(&self) -> Option<S> {
        self.as_ref().map(T::to_stored)
    }

    fn from_stored(stored: Option<S>, field: &'static str) -> Result<Self, CodecError> {
        stored.map(|stored| T::from_stored(stored, field)).transpose()
    }
}

/// What can't be empty may be left out: nothing, or a zero, stands for `None`.
macro_rules! empty_is_none {
    ($($stored:ty),+) => {$(
        impl<T: Codec<$stored>> Codec<$stored> for Option<T> {
            fn to_stored(&self) -> $stored {
                self.as_ref().map(T::to_stored).unwrap_or_default()
            }

            fn from_stored(stored: $stored, field: &'static str) -> Result<Self, CodecError> {
                let there = Some(stored).filter(|stored| *stored != <$stored>::default());
                there.map(|stored| T::from_stored(stored, field)).transpose()
            }
        }
    )+};
}

empty_is_none!(Bytes, String, u64);

/// What was done, and when: the time is zero before that.
impl<T: Codec<S>, S> Codec<(Option<S>, u64)> for Option<(T, Timestamp)> {
    fn to_stored(&self) -> (Option<S>, u64) {
        let (what, at) = self.as_ref().map(|(what, at)| (what.to_stored(), at.as_millis())).unzip();
        (what, at.unwrap_or_default())
    }

    fn from_stored((what, at): (Option<S>, u64), field: &'static str) -> Result<Self, CodecError> {
        let at = Timestamp::from_millis(at);
        what.map(|what| Ok((T::from_stored(what, field)?, at))).transpose()
    }
}

macro_rules! lists {
    ($($list:ident $(: $bound:ident)?),+) => {$(
        impl<T: Codec<S> $(+ $bound)?, S> Codec<Vec<S>> for $list<T> {
            fn to_stored(&self) -> Vec<S> {
                self.iter().map(T::to_stored).collect()
            }

            fn from_stored(stored: Vec<S>, field: &'static str) -> Result<Self, CodecError> {
                stored.into_iter().map(|one| T::from_stored(one, field)).collect()
            }
        }
    )+};
}

lists!(Vec, BTreeSet: Ord);
