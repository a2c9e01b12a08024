//! The host name that a device reports. People read it in pages, reports and mail, so a device
//! must not be able to put arbitrary text there.
//!
//! The rule is that of DNS, widened by what Windows allows: underscores, and letters and digits of
//! any script.

use super::{FieldError, Text, limits};

/// Letters by Unicode's definition that are displayed as blanks (the Hangul fillers).
const BLANK_LETTERS: [char; 4] = ['\u{115f}', '\u{1160}', '\u{3164}', '\u{ffa0}'];

fn is_allowed(character: char) -> bool {
    matches!(character, '-' | '_')
        || (character.is_alphanumeric() && !BLANK_LETTERS.contains(&character))
}

fn is_label(label: &str) -> bool {
    (1..=limits::MAX_HOST_LABEL_BYTES).contains(&label.len()) && label.chars().all(is_allowed)
}

impl Text {
    /// Validates a host name: labels of letters, digits, `-` and `_`, joined by dots. An empty name
    /// means that the device has none.
    ///
    /// # Errors
    /// Fails if the name has another character or an empty label, a label is longer than
    /// [`limits::MAX_HOST_LABEL_BYTES`], or the name is longer than
    /// [`limits::MAX_HOST_NAME_BYTES`].
    pub fn host_name(field: &'static str, text: impl Into<String>) -> Result<Self, FieldError> {
        let text = text.into();
        let is_host_name =
            text.len() <= limits::MAX_HOST_NAME_BYTES && text.split('.').all(is_label);
        if text.is_empty() || is_host_name {
            return Self::name(field, text);
        }

        let problem = format!(
            "must be a host name: letters, digits, - and _, in labels of 1 to {} bytes joined by \
             dots, at most {} bytes in all",
            limits::MAX_HOST_LABEL_BYTES,
            limits::MAX_HOST_NAME_BYTES
        );
        Err(FieldError::new(field, problem))
    }

    /// Returns the nearest name that [`Text::host_name`] accepts: other characters become `-`,
    /// empty labels are dropped, and what is too long is cut off.
    pub fn host_name_lossy(text: &str) -> Self {
        let labels: Vec<_> =
            text.split('.').filter(|label| !label.is_empty()).map(sanitise_label).collect();

        let mut name = labels.join(".");
        name.truncate(name.floor_char_boundary(limits::MAX_HOST_NAME_BYTES));
        Self::host_name("host_name", name.trim_end_matches('.')).unwrap_or_default()
    }
}

/// Replaces the characters that a label cannot have by `-`, and cuts off what is too long.
fn sanitise_label(text: &str) -> String {
    let mut label: String = text.chars().map(|c| if is_allowed(c) { c } else { '-' }).collect();
    label.truncate(label.floor_char_boundary(limits::MAX_HOST_LABEL_BYTES));
    label
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn names_of_real_machines_are_accepted_unchanged() {
        let label = "x".repeat(63);
        let longest = "x.".repeat(126) + "x";
        for name in ["", "PC_0042", "BÜRO-PC.corp.example", "経理-01", "7", &label, &longest] {
            assert_eq!(Text::host_name("host_name", name).unwrap().as_str(), name);
            assert_eq!(Text::host_name_lossy(name).as_str(), name);
        }
    }

    #[test]
    fn invalid_host_name_is_rejected_and_can_be_sanitised() {
        for (text, nearest) in [
            ("Call 555 now", "Call-555-now"),
            ("https://evil.example/x", "https---evil.example-x"),
            ("R&D#1", "R-D-1"),
            ("a\u{3164}b\u{202e}", "a-b-"),
            (".pc..corp.", "pc.corp"),
            (&"x".repeat(64), &"x".repeat(63)),
            (&"ä".repeat(32), &"ä".repeat(31)),
            (&("x.".repeat(126) + "xx"), &("x.".repeat(126) + "x")),
        ] {
            assert_eq!(Text::host_name("host_name", text).unwrap_err().field, "host_name");
            assert_eq!(Text::host_name_lossy(text).as_str(), nearest);
        }
    }

    proptest! {
        #[test]
        fn sanitised_host_name_is_never_empty(text in "[^.](.{0,40}\\.){0,9}") {
            prop_assert!(!Text::host_name_lossy(&text).is_empty());
        }
    }
}
