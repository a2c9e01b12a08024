//! Parsers for values on the command line.

use std::str::FromStr;

/// Strips the braces that other programs, such as manage-bde, print around GUIDs.
pub(crate) fn strip_braces(text: &str) -> &str {
    let text = text.trim();
    text.strip_prefix('{').and_then(|rest| rest.strip_suffix('}')).unwrap_or(text)
}

/// Parses a UUID-based id, with or without surrounding braces.
pub(crate) fn guid<T: FromStr>(text: &str) -> Result<T, T::Err> {
    strip_braces(text).parse()
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::domain::ProtectorId;

    #[test]
    fn id_may_be_enclosed_in_braces_only() {
        let id: ProtectorId = "1854c11f-6b44-08b0-91db-121a2fbf9ac0".parse().unwrap();

        for text in
            ["1854c11f-6b44-08b0-91db-121a2fbf9ac0", "{1854C11F-6B44-08B0-91DB-121A2FBF9AC0}"]
        {
            assert_eq!(guid::<ProtectorId>(text), Ok(id), "{text}");
        }

        for text in ["{1854c11f-6b44-08b0-91db-121a2fbf9ac0", "(1854c11f)", "{}"] {
            assert!(guid::<ProtectorId>(text).is_err(), "{text}");
        }
    }
}
