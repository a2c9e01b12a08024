//! The serial number that a device reports. People read it in pages and spreadsheets, and type it
//! from a sticker, so it is limited to plain ASCII.

use super::{FieldError, Text, limits};

/// Values that manufacturers leave in the firmware instead of real ones, in lower case and with
/// only their letters and digits.
const PLACEHOLDERS: [&str; 20] = [
    "tobefilledbyoem",
    "defaultstring",
    "default",
    "systemserialnumber",
    "systemmanufacturer",
    "systemproductname",
    "chassisserialnumber",
    "serialnumber",
    "notspecified",
    "notapplicable",
    "notavailable",
    "none",
    "na",
    "oem",
    "unknown",
    "invalid",
    "empty",
    "0123456789",
    "123456789",
    "1234567890",
];

/// Returns true if a text from the firmware identifies nothing: it is a known placeholder such as
/// "To Be Filled By O.E.M.", has no letter or digit, or consists of zeros, `F`s or `X`s.
pub fn is_firmware_placeholder(text: &str) -> bool {
    let letters_and_digits: String =
        text.chars().filter(|c| c.is_alphanumeric()).map(|c| c.to_ascii_lowercase()).collect();

    let is_filler =
        ['0', 'f', 'x'].into_iter().any(|filler| letters_and_digits.chars().all(|c| c == filler));
    is_filler || PLACEHOLDERS.contains(&letters_and_digits.as_str())
}

fn is_allowed(character: char) -> bool {
    character.is_ascii_alphanumeric() || " -_./:#+".contains(character)
}

impl Text {
    /// Validates a serial number, and removes the spaces around it. The result is empty if the
    /// device has none, which includes a [placeholder](is_firmware_placeholder).
    ///
    /// # Errors
    /// Fails if the text is longer than [`limits::MAX_SERIAL_NUMBER_BYTES`], does not start with a
    /// letter or digit, or has characters other than ASCII letters, digits, spaces and `-_./:#+`.
    pub fn serial_number(field: &'static str, text: &str) -> Result<Self, FieldError> {
        let text = text.trim_matches(' ');
        let is_plain =
            text.len() <= limits::MAX_SERIAL_NUMBER_BYTES && text.chars().all(is_allowed);

        if is_plain && is_firmware_placeholder(text) {
            return Ok(Self::default());
        }
        if is_plain && text.starts_with(|first: char| first.is_ascii_alphanumeric()) {
            return Self::name(field, text);
        }

        let problem = format!(
            "must start with a letter or digit, and have at most {} ASCII letters, digits, spaces \
             or any of - _ . / : # +; leave it empty if the device has no such serial number",
            limits::MAX_SERIAL_NUMBER_BYTES
        );
        Err(FieldError::new(field, problem))
    }

    /// Returns the nearest serial number that [`Text::serial_number`] accepts: other characters are
    /// dropped, and what is too long is cut off.
    pub fn serial_number_lossy(text: &str) -> Self {
        let serial_number: String = text
            .chars()
            .skip_while(|c| !c.is_ascii_alphanumeric())
            .filter(|c| is_allowed(*c))
            .take(limits::MAX_SERIAL_NUMBER_BYTES)
            .collect();
        Self::serial_number("serial_number", &serial_number).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serial_numbers_of_real_machines_are_accepted_unchanged() {
        let vmware = "VMware-56 4d 3a 1f 8c 2e 77 b0-9d 41 5a 6e 0b c2 13 f4";
        let longest = "7".repeat(limits::MAX_SERIAL_NUMBER_BYTES);

        for text in ["PF3ABC12", "0000-0012-3456-7890-1234-5678-90", "CN/0X.1", vmware, &longest] {
            assert_eq!(Text::serial_number("serial_number", text).unwrap().as_str(), text);
            assert_eq!(Text::serial_number_lossy(text).as_str(), text);
        }
    }

    #[test]
    fn placeholder_counts_as_no_serial_number() {
        let known = ["To Be Filled By O.E.M.", "Default string", "System Serial Number", "N/A"];
        for text in known.into_iter().chain(["", "   ", "0", "0000-0000", "FFFFFFFF", "...."]) {
            assert!(Text::serial_number("serial_number", text).unwrap().is_empty(), "{text}");
        }
    }

    #[test]
    fn hostile_serial_number_is_rejected_and_can_be_sanitised() {
        for (text, nearest) in [
            ("=cmd|'/c calc'!A1", "cmd/c calcA1"),
            ("+1+1", "1+1"),
            ("-2", "2"),
            ("AB\u{202e}12", "AB12"),
            ("AB\u{1b}[2J\n", "AB2J"),
            ("\u{fffd}\u{fffd}", ""),
            (&"7".repeat(65), &"7".repeat(64)),
        ] {
            let error = Text::serial_number("serial_number", text).unwrap_err();
            assert_eq!(error.field, "serial_number");
            assert_eq!(Text::serial_number_lossy(text).as_str(), nearest);
        }
    }
}
