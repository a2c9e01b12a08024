//! The conversion of the manual's Markdown to HTML.

use std::collections::BTreeMap;

use pulldown_cmark::{CowStr, Event, Options, Parser, Tag, TagEnd};

/// A heading of a page.
pub(super) struct Heading {
    pub(super) text: String,
    /// The id of the heading, which is unique within its page.
    pub(super) anchor: String,
}

fn parse(markdown: &str) -> Parser<'_> {
    Parser::new_ext(markdown, Options::ENABLE_TABLES)
}

/// Returns the anchor that mdBook derives from a heading, because the pages link to those anchors.
pub(super) fn anchor(heading: &str) -> String {
    let mut anchor = heading.trim().to_lowercase().replace(char::is_whitespace, "-");
    anchor.retain(|character| character.is_alphanumeric() || matches!(character, '-' | '_'));
    anchor
}

/// Returns the headings of a page, in their order.
pub(super) fn headings(markdown: &str) -> Vec<Heading> {
    let mut headings = Vec::new();
    let mut occurrences = BTreeMap::<String, usize>::new();
    let mut text = String::new();

    for event in parse(markdown) {
        match event {
            Event::Start(Tag::Heading { .. }) => text.clear(),
            Event::Text(part) | Event::Code(part) => text.push_str(&part),
            Event::End(TagEnd::Heading(_)) => {
                let base = anchor(&text);
                let count = occurrences.entry(base.clone()).or_default();
                let unique_anchor = if *count == 0 { base } else { format!("{base}-{count}") };
                *count += 1;
                headings.push(Heading { text: std::mem::take(&mut text), anchor: unique_anchor });
            }
            _ => {}
        }
    }

    headings
}

/// Returns the destinations of a page's links.
pub(super) fn links(markdown: &str) -> Vec<String> {
    parse(markdown)
        .filter_map(|event| match event {
            Event::Start(Tag::Link { dest_url, .. }) => Some(dest_url.into_string()),
            _ => None,
        })
        .collect()
}

/// Renders a page. Comments are left out, and other raw HTML is shown as text.
///
/// Links stay as they are, because the portal serves each file under its path in the manual.
pub(super) fn render(markdown: &str) -> String {
    let mut anchors = headings(markdown).into_iter().map(|heading| CowStr::from(heading.anchor));
    let mut is_in_comment = false;

    let events = parse(markdown).filter_map(|event| match event {
        Event::Start(Tag::Heading { level, classes, attrs, .. }) => {
            Some(Event::Start(Tag::Heading { level, id: anchors.next(), classes, attrs }))
        }
        Event::Html(line) if is_in_comment || line.starts_with("<!--") => {
            is_in_comment = !line.contains("-->");
            None
        }
        Event::Html(text) | Event::InlineHtml(text) => Some(Event::Text(text)),
        other => Some(other),
    });

    let mut html = String::new();
    pulldown_cmark::html::push_html(&mut html, events);
    html
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headings_have_the_anchors_of_mdbook() {
        let html = render("# Use `key sync`, don't wait\n## Steps\n## Steps\n## a.b_c\n");

        for anchor in ["use-key-sync-dont-wait", "steps", "steps-1", "ab_c"] {
            assert!(html.contains(&format!(" id=\"{anchor}\">")), "{anchor}: {html}");
        }
    }

    #[test]
    fn tables_links_and_images_are_rendered() {
        let html = render("| A |\n|---|\n| [b](../b.md#c) ![d](d.png) |\n");

        assert!(html.contains("<td><a href=\"../b.md#c\">b</a> <img src=\"d.png\""), "{html}");
    }

    #[test]
    fn raw_html_is_escaped_and_comments_are_left_out() {
        let html = render("<!-- hidden\nhidden -->\n\n<script>a</script>\n\nText <form>\n");

        assert!(html.contains("&lt;script&gt;") && html.contains("&lt;form&gt;"), "{html}");
        assert!(!html.contains("hidden"), "{html}");
    }
}
