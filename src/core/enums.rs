//! Macros that derive the list and the names of an enum from its declaration.
//!
//! `holdfast_proto::mirror!` converts such an enum to and from its protobuf counterpart.

#[doc(hidden)]
pub use serde;

/// Defines an enum without fields, and the constant `ALL` that lists its variants.
#[macro_export]
macro_rules! listed_enum {
    ($(#[$meta:meta])* $visibility:vis enum $type:ident {
        $($(#[$doc:meta])* $variant:ident $(= $number:literal)?),+ $(,)?
    }) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        $(#[$meta])*
        $visibility enum $type { $($(#[$doc])* $variant $(= $number)?),+ }

        impl $type {
            /// All values, in the order of their declaration.
            $visibility const ALL: [Self; [$(stringify!($variant)),+].len()] =
                [$(Self::$variant),+];
        }
    };
}

/// Defines a [`listed_enum!`] from rows of the form `Variant = "name"`. Code matches on the
/// variant. The name is used only when the value is displayed, serialised or parsed.
///
/// The name is explicit, so that a search finds it and renaming a variant changes no format. Rows
/// of the form `Variant = "name" => "phrase"` also give each value its wording in a sentence.
#[macro_export]
macro_rules! named_enum {
    ($(#[$meta:meta])* $visibility:vis enum $type:ident {
        $($(#[$doc:meta])* $variant:ident = $name:literal => $phrase:literal),+ $(,)?
    }) => {
        $crate::named_enum! {
            $(#[$meta])* $visibility enum $type { $($(#[$doc])* $variant = $name),+ }
        }

        impl $type {
            /// Returns the English wording of the value.
            $visibility const fn phrase(self) -> &'static str {
                match self { $(Self::$variant => $phrase),+ }
            }
        }
    };
    ($($(#[$meta:meta])* $visibility:vis enum $type:ident {
        $($(#[$doc:meta])* $variant:ident = $name:literal),+ $(,)?
    })+) => {$(
        $crate::listed_enum! {
            $(#[$meta])*
            $visibility enum $type {
                $($(#[$doc])* #[doc = concat!("Written as `", $name, "`.")] $variant),+
            }
        }

        impl $type {
            /// Returns the name of the value.
            $visibility const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $name),+ }
            }

            /// Returns the value with exactly this name, if there is one.
            #[inline]
            $visibility fn parse(name: &str) -> Option<Self> {
                match name {
                    $($name => Some(Self::$variant),)+
                    _ => None,
                }
            }
        }

        impl AsRef<str> for $type {
            #[inline]
            fn as_ref(&self) -> &str {
                self.as_str()
            }
        }

        impl ::std::fmt::Display for $type {
            #[inline]
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                f.write_str(self.as_str())
            }
        }

        impl $crate::enums::serde::Serialize for $type {
            fn serialize<S>(&self, serializer: S) -> ::std::result::Result<S::Ok, S::Error>
            where
                S: $crate::enums::serde::Serializer,
            {
                serializer.serialize_str(self.as_str())
            }
        }

        impl<'de> $crate::enums::serde::Deserialize<'de> for $type {
            fn deserialize<D>(deserializer: D) -> ::std::result::Result<Self, D::Error>
            where
                D: $crate::enums::serde::Deserializer<'de>,
            {
                $crate::enums::deserialize(deserializer, Self::parse, &[$($name),+])
            }
        }
    )+};
}

/// Deserialises a value of a [`named_enum!`]. The error for an unknown name lists `names`.
#[doc(hidden)]
pub fn deserialize<'de, T, D: serde::Deserializer<'de>>(
    deserializer: D,
    parse: fn(&str) -> Option<T>,
    names: &'static [&'static str],
) -> Result<T, D::Error> {
    let name: String = serde::Deserialize::deserialize(deserializer)?;
    parse(&name).ok_or_else(|| serde::de::Error::unknown_variant(&name, names))
}

#[cfg(test)]
mod tests {
    use crate::domain::CipherSuite;

    #[test]
    fn a_value_has_the_same_name_in_every_form() {
        assert_eq!(CipherSuite::ALL.map(CipherSuite::as_str), ["x25519", "x-wing"]);
        for suite in CipherSuite::ALL {
            let json = format!("\"{suite}\"");
            assert_eq!(serde_json::to_string(&suite).unwrap(), json);
            assert_eq!(serde_json::from_str::<CipherSuite>(&json).unwrap(), suite);
            assert_eq!(CipherSuite::parse(suite.as_str()), Some(suite));
        }
    }

    #[test]
    fn the_error_for_an_unknown_name_lists_the_names() {
        let error = serde_json::from_str::<CipherSuite>("\"XWing\"").unwrap_err().to_string();
        assert!(error.starts_with("unknown variant `XWing`, expected `x25519` or `x-wing`"));
    }
}
