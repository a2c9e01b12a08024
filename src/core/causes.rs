//! Single-line formatting of error chains.

use std::error::Error;

/// Formats an error and all its sources on one line. A source that an outer message already
/// includes is not repeated.
pub fn with_causes(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let message = error.to_string();
        if !text.contains(&message) {
            text.push_str(": ");
            text.push_str(&message);
        }
        cause = error.source();
    }

    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{message}")]
    struct Layer {
        message: &'static str,
        source: Option<Box<Layer>>,
    }

    #[test]
    fn each_cause_appears_once() {
        let layer =
            |message, source: Option<Layer>| Layer { message, source: source.map(Box::new) };
        let disk = layer("no space", None);
        let file = layer("writing a file: no space", Some(disk));
        let key = layer("the key can't be kept", Some(file));

        assert_eq!(with_causes(&key), "the key can't be kept: writing a file: no space");
    }
}
