//! Links for the references to the manual in a text.
//!
//! As a rule, code does not parse the program's own messages. This module is the exception for two
//! reasons. The same messages also go to terminals, logs and mail, where a link would be useless.
//! And `tests/architecture` checks that the quoted headings exist. No decision depends on a match:
//! a text that imitates a reference only gets a link into the manual.

use askama::Template;

/// The words that follow the quoted heading in a reference.
const SUFFIX: &str = " in the manual";

/// A text in which each reference to the manual is a link. All of the text is escaped.
#[derive(Template)]
#[template(path = "references.html")]
pub(crate) struct LinkedText {
    references: Vec<Reference>,
    /// The text after the last heading.
    rest: String,
}

struct Reference {
    /// The text between the previous heading and this one.
    before: String,
    heading: String,
}

/// Returns `text` with a link for each quoted heading that is followed by "in the manual".
pub(crate) fn link(text: impl AsRef<str>) -> LinkedText {
    let mut references = Vec::new();
    let mut rest = String::new();

    for part in text.as_ref().split_inclusive(SUFFIX) {
        let reference = part
            .strip_suffix(SUFFIX)
            .and_then(|start| start.strip_suffix(['"', '”']))
            .and_then(|start| start.rsplit_once(['"', '“']));
        let Some((before, heading)) = reference else {
            rest.push_str(part);
            continue;
        };

        references
            .push(Reference { before: format!("{rest}{before}“"), heading: heading.to_owned() });
        rest = format!("”{SUFFIX}");
    }

    LinkedText { references, rest }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headings_in_both_kinds_of_quotes_become_links() {
        assert_eq!(
            link("See \"A b\" in the manual, or “C” in the manual.").to_string(),
            "See “<a href=\"/manual?heading=A%20b\">A b</a>” in the manual, or \
             “<a href=\"/manual?heading=C\">C</a>” in the manual."
        );
    }

    #[test]
    fn other_text_is_kept_and_markup_is_escaped() {
        let plain = "It is in the manual, under “A”.";
        assert_eq!(link(plain).to_string(), plain);

        let html = link("<b> “<b>” in the manual <b>").to_string();
        assert!(html.contains("<a href") && !html.contains("<b>"), "{html}");
    }
}
