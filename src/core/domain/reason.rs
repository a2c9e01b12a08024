//! Disclosure reasons, taken from MBAM's Drive Recovery form.

use super::{FieldError, Text};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReasonCode {
    /// The disclosure reason's name in requests and audit records, such as `LOST_PIN`.
    pub code: &'static str,
    /// The disclosure reason's human-readable title.
    pub title: &'static str,
    /// True if free text must accompany the code.
    pub text_required: bool,
}

const fn plain(code: &'static str, title: &'static str) -> ReasonCode {
    ReasonCode { code, title, text_required: false }
}

/// The predefined reasons for disclosing a key, in the order of MBAM's form.
pub const REASONS: [ReasonCode; 10] = [
    plain("OS_BOOT_ORDER_CHANGED", "Operating system boot order changed"),
    plain("BIOS_CHANGED", "BIOS changed"),
    plain("OS_FILES_CHANGED", "Operating system files changed"),
    plain("LOST_STARTUP_KEY", "Lost startup key"),
    plain("LOST_PIN", "Lost PIN"),
    plain("TPM_RESET", "TPM reset"),
    plain("LOST_PASSPHRASE", "Lost passphrase"),
    plain("LOST_SMARTCARD", "Lost smartcard"),
    // MBAM's form lacks this reason. Without it, staff in a hurry would choose a wrong reason.
    plain("NOT_KNOWN_YET", "Not known yet"),
    ReasonCode { code: "OTHER", title: "Other", text_required: true },
];

/// The reason that a caller gave for a disclosure: a known code, free text, or both.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reason {
    code: &'static str,
    text: Text,
}

impl Reason {
    /// Validates and creates a disclosure reason. An empty code with text means `OTHER`.
    ///
    /// # Errors
    /// Fails if the code is unknown, if `OTHER` has no text, or if the text is too long.
    pub fn new(code: &str, text: impl Into<String>) -> Result<Self, FieldError> {
        let text = Text::free("reason.text", text)?;
        let reason_code = find_reason_code(if code.is_empty() { "OTHER" } else { code })?;
        if reason_code.text_required && text.as_str().trim().is_empty() {
            return Err(FieldError::new(
                "reason",
                "a reason is required: give a code or free text; the code OTHER also requires \
                 free text",
            ));
        }

        Ok(Self { code: reason_code.code, text })
    }

    /// Creates the reason of an audit record from its fields; `None` if both are empty. Unlike a
    /// caller's reason it never needs a text, because the text may have been erased.
    pub fn recorded(code: &str, text: impl Into<String>) -> Result<Option<Self>, FieldError> {
        let text = Text::free("reason.text", text)?;
        if code.is_empty() && text.is_empty() {
            return Ok(None);
        }

        Ok(Some(Self { code: find_reason_code(code)?.code, text }))
    }

    /// Returns the reason with its free text erased.
    pub(super) fn without_text(&self) -> Self {
        Self { code: self.code, text: Text::default() }
    }

    /// Returns the reason with its free text replaced by a note that the text was erased.
    #[must_use]
    pub fn with_erased_text(&self) -> Self {
        let text = Text::free("reason.text", "(erased)").unwrap_or_default();
        Self { text, ..self.clone() }
    }

    pub const fn code(&self) -> &'static str {
        self.code
    }

    /// Returns the reason's free text, which may be empty unless the code is `OTHER`.
    pub fn text(&self) -> &str {
        self.text.as_str()
    }
}

fn find_reason_code(code: &str) -> Result<ReasonCode, FieldError> {
    REASONS.into_iter().find(|reason| reason.code == code).ok_or_else(|| {
        FieldError::new(
            "reason.code",
            "is not one of the codes that `holdfast key reasons` lists (ListReasons)",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disclosure_without_a_reason_is_refused() {
        assert_eq!(Reason::new("", "").unwrap_err().field, "reason");
        assert_eq!(Reason::new("OTHER", "  ").unwrap_err().field, "reason");
        assert_eq!(Reason::new("BECAUSE", "x").unwrap_err().field, "reason.code");
    }

    #[test]
    fn either_a_code_or_free_text_is_sufficient() {
        assert_eq!(Reason::new("LOST_PIN", "").unwrap().code(), "LOST_PIN");
        assert_eq!(Reason::new("", "mainboard swapped").unwrap().code(), "OTHER");
    }
}
