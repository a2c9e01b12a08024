//! Enums whose variants have a name in the output.

/// Defines an enum with a name for each variant. Code decides by the variant, and the name appears
/// only when the value is displayed or serialised. The calling crate must depend on `serde`.
#[macro_export]
macro_rules! named_enum {
    ($($(#[$meta:meta])* $visibility:vis enum $type:ident {
        $($(#[$doc:meta])* $variant:ident = $name:literal),+ $(,)?
    })+) => {$(
        #[derive(Debug, Clone, Copy, PartialEq, Eq, ::serde::Serialize)]
        $(#[$meta])*
        $visibility enum $type {
            $($(#[$doc])* #[doc = concat!("Written as `", $name, "`.")] #[serde(rename = $name)] $variant),+
        }

        impl $type {
            /// Returns the name of the value in the output.
            $visibility const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $name),+ }
            }
        }

        impl AsRef<str> for $type {
            fn as_ref(&self) -> &str {
                self.as_str()
            }
        }

        impl ::std::fmt::Display for $type {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                f.write_str(self.as_str())
            }
        }
    )+};
}
