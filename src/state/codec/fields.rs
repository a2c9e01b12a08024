//! Conversion between values and protobuf messages: a trait for a single field, and macros that
//! generate both directions for a message from one list of its fields.

use std::collections::BTreeSet;

use bytes::Bytes;
use holdfast_core::domain::{FieldError, Timestamp};
use prost::Message;

use super::CodecError;

/// Conversion between a value and its protobuf representation `S`: a number, a string, bytes or a
/// message.
pub(super) trait Codec<S>: Sized {
    /// Converts the value to its protobuf representation.
    fn to_stored(&self) -> S;

    /// Converts a protobuf representation to a validated value. Errors name `field`.
    fn from_stored(stored: S, field: &'static str) -> Result<Self, CodecError>;
}

/// A type that is encoded as the value of a state table record. Data in a record's key is not
/// repeated in its value.
pub(crate) trait TableValue: Sized {
    fn encode(&self) -> Bytes;

    /// Decodes a record from its key and value.
    fn decode(key: &[u8], value: &Bytes) -> Result<Self, CodecError>;
}

/// Encodes a protobuf message. Encoding into a growable buffer cannot fail.
pub(super) fn to_bytes<M: Message>(message: &M) -> Bytes {
    message.encode_to_vec().into()
}

/// Decodes a protobuf message. Its byte fields share the memory of `bytes`.
pub(super) fn from_bytes<M: Message + Default>(bytes: &Bytes) -> Result<M, CodecError> {
    M::decode(bytes.clone()).map_err(CodecError::Malformed)
}

/// Returns a required field, or an error if it is missing.
pub(super) fn required<T>(part: Option<T>, field: &'static str) -> Result<T, CodecError> {
    part.ok_or(CodecError::Missing(field))
}

/// Returns an error for `field` unless the condition holds.
pub(super) fn ensure(
    condition: bool,
    field: &'static str,
    problem: &'static str,
) -> Result<(), FieldError> {
    if condition { Ok(()) } else { Err(FieldError::new(field, problem)) }
}

/// Returns the value if it passes `check`.
pub(super) fn checked<T>(
    value: T,
    check: impl FnOnce(&T) -> Result<(), FieldError>,
) -> Result<T, CodecError> {
    check(&value)?;
    Ok(value)
}

/// Converts a list of fields. The list starts with the fields that have the same name in the type
/// and in the message. After a `;` come those with different names: `field: part`, or `(field,
/// field): part` and `field: (part, part)` where the mapping is not one-to-one.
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

/// Generates both conversions for each message from one list of [`fields`], with an optional
/// validity check.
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

/// Like `message!`, for table values that have some fields in the record's key, from which the
/// given function parses them.
macro_rules! keyed {
    ($(
        $type:ident[$($id:ident),+: $read:path] = $message:ident $fields:tt $(check $check:expr)?;
    )+) => {$(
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

/// Implements `TableValue` for values that are stored as a plain message, with the field name where
/// decoding depends on it.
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

/// Generates both conversions for a `oneof`, and for the enclosing message (`in`) if that has no
/// other field. A variant is stored as follows:
/// - `Variant`: an empty message,
/// - `Variant(value)` or `Variant[field]`: the stored form of that value,
/// - `Variant { field: part } as Message`: a separate message.
///
/// A variant must be present, unless one is designated for an unset `oneof` (`else`).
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

/// Generates the conversion for a nested message that is required. A nested message may be absent
/// in protobuf, which only an `Option` accepts.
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

/// Implements `Codec` from two hand-written conversions.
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

/// Encodes optional values that are never empty: the empty or zero value represents `None`.
macro_rules! empty_is_none {
    ($($stored:ty),+) => {$(
        impl<T: Codec<$stored>> Codec<$stored> for Option<T> {
            fn to_stored(&self) -> $stored {
                self.as_ref().map(T::to_stored).unwrap_or_default()
            }

            fn from_stored(stored: $stored, field: &'static str) -> Result<Self, CodecError> {
                if stored == <$stored>::default() {
                    return Ok(None);
                }
                T::from_stored(stored, field).map(Some)
            }
        }
    )+};
}

empty_is_none!(Bytes, String, u64);

/// Encodes an optional event and its time as two protobuf fields. The stored time is zero until the
/// event happens.
impl<T: Codec<S>, S> Codec<(Option<S>, u64)> for Option<(T, Timestamp)> {
    fn to_stored(&self) -> (Option<S>, u64) {
        match self {
            Some((event, time)) => (Some(event.to_stored()), time.as_millis()),
            None => (None, 0),
        }
    }

    fn from_stored(
        (event, time): (Option<S>, u64),
        field: &'static str,
    ) -> Result<Self, CodecError> {
        let Some(event) = event else { return Ok(None) };
        Ok(Some((T::from_stored(event, field)?, Timestamp::from_millis(time))))
    }
}

macro_rules! lists {
    ($($list:ident $(: $bound:ident)?),+) => {$(
        impl<T: Codec<S> $(+ $bound)?, S> Codec<Vec<S>> for $list<T> {
            fn to_stored(&self) -> Vec<S> {
                self.iter().map(T::to_stored).collect()
            }

            fn from_stored(stored: Vec<S>, field: &'static str) -> Result<Self, CodecError> {
                stored.into_iter().map(|item| T::from_stored(item, field)).collect()
            }
        }
    )+};
}

lists!(Vec, BTreeSet: Ord);
