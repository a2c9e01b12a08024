//! The error for invalid input, which names the offending field.

use std::borrow::Cow;

/// The error for a malformed field of a request. `problem` never contains the value of a secret
/// field.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {problem}")]
pub struct FieldError {
    /// Name of the invalid field as in the API, with a path if it is nested, such as
    /// `users[3].name`.
    pub field: Cow<'static, str>,
    /// Human-readable description of the problem and of the valid values.
    pub problem: Cow<'static, str>,
}

impl FieldError {
    pub fn new(field: impl Into<Cow<'static, str>>, problem: impl Into<Cow<'static, str>>) -> Self {
        Self { field: field.into(), problem: problem.into() }
    }
}
