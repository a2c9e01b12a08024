//! Parses a server's log, which has one JSON object per line in this harness.

use std::fmt;

/// A line of a server's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogLine {
    /// "INFO", "WARN" or "ERROR".
    pub level: String,
    /// The message, which is constant for each event and can therefore be matched.
    pub message: String,
    /// Timestamp from the server's own clock.
    pub time: String,
    fields: serde_json::Map<String, serde_json::Value>,
}

/// Fields that every line has or that are irrelevant here.
const COMMON_FIELDS: [&str; 6] = ["level", "message", "timestamp", "target", "span", "spans"];

impl LogLine {
    /// Parses a line. Returns `None` for output that is not a log record, such as a message from
    /// the dynamic linker.
    pub fn parse(text: &str) -> Option<Self> {
        let mut fields: serde_json::Map<String, serde_json::Value> =
            serde_json::from_str(text).ok()?;
        let mut take_string_field = |name: &str| match fields.remove(name) {
            Some(serde_json::Value::String(text)) => Some(text),
            _ => None,
        };

        let level = take_string_field("level")?;
        let message = take_string_field("message")?;
        let time = take_string_field("timestamp")?;

        fields.retain(|name, _| !COMMON_FIELDS.contains(&name.as_str()));
        Some(Self { level, message, time, fields })
    }

    /// Returns a field's value, or an empty string if it is absent.
    pub fn field(&self, name: &str) -> String {
        self.fields.get(name).map(format_value).unwrap_or_default()
    }
}

fn format_value(value: &serde_json::Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

impl fmt::Display for LogLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.level, self.message)?;
        for (name, value) in &self.fields {
            write!(f, " {name}={}", format_value(value))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_is_parsed_into_message_fields_and_time() {
        let text = r#"{"timestamp":"2026-11-24T23:30:00.5Z","level":"WARN","message":"low disk space for the WAL; rejecting writes","event":"wal.disk_low","free_bytes":7,"target":"holdfast_replication::storage"}"#;
        let line = LogLine::parse(text).unwrap();

        assert_eq!(
            line.to_string(),
            "WARN low disk space for the WAL; rejecting writes event=wal.disk_low free_bytes=7"
        );
        assert_eq!((line.field("free_bytes"), line.field("high")), ("7".to_owned(), String::new()));
        assert_eq!(line.time, "2026-11-24T23:30:00.5Z");
        assert_eq!(LogLine::parse("error: server.toml: no such key"), None);
    }
}
