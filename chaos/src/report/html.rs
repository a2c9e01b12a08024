//! Minimal HTML helpers. All text arguments are escaped.

/// Escapes text for use in an element or attribute.
pub(super) fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            '\'' => escaped.push_str("&#39;"),
            // Control characters are not allowed in HTML.
            c if c.is_control() && c != '\n' => escaped.push('\u{fffd}'),
            c => escaped.push(c),
        }
    }
    escaped
}

/// Wraps markup in an element.
pub(super) fn wrap_in(name: &str, markup: &str) -> String {
    format!("<{name}>{markup}</{name}>\n")
}

/// Wraps escaped text in an element.
pub(super) fn element(name: &str, text: &str) -> String {
    wrap_in(name, &escape(text))
}

/// Renders a list of texts, or nothing if there are none.
pub(super) fn list<'t>(texts: impl IntoIterator<Item = &'t str>) -> String {
    let items: String = texts.into_iter().map(|text| element("li", text)).collect();
    if items.is_empty() { items } else { wrap_in("ul", &items) }
}

/// One row of a table.
pub(super) struct Row {
    /// The CSS class, which may be empty.
    pub(super) class: &'static str,
    /// The texts of the cells.
    pub(super) cells: Vec<String>,
}

impl Row {
    /// Creates a row without a class.
    pub(super) const fn plain(cells: Vec<String>) -> Self {
        Self { class: "", cells }
    }
}

/// Renders a table of texts. The first cell of each row is its header.
pub(super) fn table(caption: &str, head: &[&str], rows: &[Row]) -> String {
    let mut markup = element("caption", caption);
    let cells: String =
        head.iter().map(|name| format!("<th scope=\"col\">{}</th>", escape(name))).collect();
    markup.push_str(&wrap_in("thead", &wrap_in("tr", &cells)));

    let mut body = String::new();
    for row in rows {
        body.push_str(&format!("<tr class=\"{}\">", escape(row.class)));
        for (index, cell) in row.cells.iter().enumerate() {
            let cell = escape(cell);
            if index == 0 {
                body.push_str(&format!("<th scope=\"row\">{cell}</th>"));
            } else {
                body.push_str(&format!("<td>{cell}</td>"));
            }
        }
        body.push_str("</tr>\n");
    }

    markup.push_str(&wrap_in("tbody", &body));
    format!("<div class=\"wide\"><table>{markup}</table></div>\n")
}

/// Formats a Unix time in milliseconds as `2026-11-24 22:13:20 UTC`.
pub(super) fn format_utc(unix_ms: u64) -> String {
    let seconds = unix_ms / 1000;
    let days = seconds / 86_400;
    let rest = seconds % 86_400;

    // Count days from 1 March of year 0, so that a leap day is the last day of its year. The Unix
    // epoch is day 719,468. An era is the 400-year cycle of the calendar, which has 146,097 days,
    // and `shifted` is the month counted from March.
    let days = days.saturating_add(719_468);
    let era = days / 146_097;
    let day = days % 146_097;
    let year = (day - day / 1460 + day / 36_524 - day / 146_096) / 365;
    let day_of_year = day - (365 * year + year / 4 - year / 100);
    let shifted = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * shifted + 2) / 5 + 1;
    let month = (shifted + 2) % 12 + 1;
    let year = era.saturating_mul(400) + year + u64::from(month <= 2);

    let hour = rest / 3600;
    let minute = rest / 60 % 60;
    let second = rest % 60;

    format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02} UTC")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_formatted_as_calendar_dates() {
        for (ms, text) in [
            (0, "1970-01-01 00:00:00 UTC"),
            (951_827_696_000, "2000-02-29 12:34:56 UTC"),
            (1_798_761_599_999, "2026-12-31 23:59:59 UTC"),
            (1_709_251_200_000, "2024-03-01 00:00:00 UTC"),
        ] {
            assert_eq!(format_utc(ms), text);
        }
    }
}
