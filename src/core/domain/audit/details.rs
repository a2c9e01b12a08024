//! The details of an audit record: typed values under the names of a closed catalogue.
//!
//! Programs read details by name. English is rendered from them by [`crate::wording`] alone,
//! and is never stored, hashed or parsed.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::catalogue::{AuditCode, Detail, DetailKind};
use crate::domain::{Actor, FieldError, OperatorName, Text};

/// Maximum number of values of a list, which keeps a record within one line of an export.
const MAX_LIST_VALUES: usize = 100;
/// The value of a flag that is set. A flag that is not set is absent.
const SET: &str = "true";

/// The details of one audit record. Each value is held as the text that is hashed.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AuditDetails(BTreeMap<Detail, Vec<String>>);

impl AuditDetails {
    /// Creates details with one value.
    pub fn of(detail: Detail, value: impl fmt::Display) -> Self {
        Self::default().with(detail, value)
    }

    /// Adds a value. Writing an audit record must not fail, so a value that [`Self::from_pairs`]
    /// would reject is counted in [`Detail::Omitted`] instead.
    #[must_use]
    pub fn with(mut self, detail: Detail, value: impl fmt::Display) -> Self {
        if self.try_add_value(detail, value.to_string()).is_err() {
            let omitted = self.number(Detail::Omitted).unwrap_or_default().saturating_add(1);
            self.0.insert(Detail::Omitted, vec![omitted.to_string()]);
        }
        self
    }

    /// Adds the values of a list, or an optional value.
    #[must_use]
    pub fn with_all(self, detail: Detail, values: impl IntoIterator<Item: fmt::Display>) -> Self {
        values.into_iter().fold(self, |details, value| details.with(detail, value))
    }

    /// Adds a flag if it is set.
    #[must_use]
    pub fn with_flag(self, detail: Detail, is_set: bool) -> Self {
        self.with_all(detail, is_set.then_some(SET))
    }

    /// Adds the reason that a person typed, unless it is empty.
    #[must_use]
    pub fn with_reason(self, reason: &Text) -> Self {
        self.with_all(Detail::Reason, Some(reason).filter(|reason| !reason.is_empty()))
    }

    /// Creates details from the names and values that [`Self::pairs`] returns.
    pub fn from_pairs<N: AsRef<str>>(
        pairs: impl IntoIterator<Item = (N, String)>,
    ) -> Result<Self, FieldError> {
        let mut details = Self::default();
        for (name, value) in pairs {
            let detail = Detail::ALL
                .iter()
                .find(|detail| detail.name() == name.as_ref())
                .ok_or_else(|| FieldError::new("details", "has a name that this version lacks"))?;
            details.try_add_value(*detail, value)?;
        }

        Ok(details)
    }

    /// Adds a value, after checking that it has the detail's type and that the detail has room for it.
    fn try_add_value(&mut self, detail: Detail, value: String) -> Result<(), FieldError> {
        Text::free(detail.name(), value.as_str())?;
        let has_type = match detail.kind() {
            DetailKind::Number => {
                // Only the canonical spelling is accepted (not `007` or `+7`), because the text is
                // what is hashed.
                value.parse().is_ok_and(|number: u64| number.to_string() == value)
            }
            DetailKind::Flag => value == SET,
            DetailKind::Code => AuditCode::parse(&value).is_some(),
            DetailKind::Login => value.parse::<Actor>().is_ok(),
            DetailKind::Operator => value.parse::<OperatorName>().is_ok(),
            DetailKind::Name | DetailKind::Text => true,
        };
        if !has_type {
            let problem = format!("is not a value of the type {}", detail.kind().as_str());
            return Err(FieldError::new(detail.name(), problem));
        }

        let max_values = if detail.is_list() { MAX_LIST_VALUES } else { 1 };
        if self.all(detail).len() >= max_values {
            return Err(FieldError::new(detail.name(), "has too many values"));
        }

        self.0.entry(detail).or_default().push(value);
        Ok(())
    }

    /// Returns the value of a detail; `None` if it is absent or was erased.
    pub fn get(&self, detail: Detail) -> Option<&str> {
        self.all(detail).first().map(String::as_str)
    }

    /// Returns the values of a list.
    pub fn all(&self, detail: Detail) -> &[String] {
        self.0.get(&detail).map_or(&[], Vec::as_slice)
    }

    /// Returns the value of a detail that is a number.
    pub fn number(&self, detail: Detail) -> Option<u64> {
        self.get(detail)?.parse().ok()
    }

    /// Returns the value of a detail that is a code.
    pub fn code(&self, detail: Detail) -> Option<AuditCode> {
        AuditCode::parse(self.get(detail)?)
    }

    /// Returns true if the detail has a value, which for a flag means that it is set.
    pub fn has(&self, detail: Detail) -> bool {
        self.0.contains_key(&detail)
    }

    /// Returns every value in the order in which it is hashed: by name, and within a list in the
    /// list's order.
    pub fn pairs(&self) -> Vec<(Detail, &str)> {
        let mut pairs = Vec::new();
        for (detail, values) in &self.0 {
            pairs.extend(values.iter().map(|value| (*detail, value.as_str())));
        }

        // The sort is stable, so the values of a list keep their order.
        pairs.sort_by_key(|(detail, _)| detail.name());
        pairs
    }

    /// Returns the alternating names and values of the personal details.
    pub(super) fn hashed_personal(&self) -> impl Iterator<Item = &[u8]> {
        self.hashed(DetailKind::is_personal)
    }

    /// Returns the alternating names and values of the details that are not personal.
    pub(super) fn hashed_non_personal(&self) -> impl Iterator<Item = &[u8]> {
        self.hashed(|kind| !kind.is_personal())
    }

    fn hashed(&self, is_selected: fn(DetailKind) -> bool) -> impl Iterator<Item = &[u8]> {
        self.pairs()
            .into_iter()
            .filter(move |(detail, _)| is_selected(detail.kind()))
            .flat_map(|(detail, value)| [detail.name().as_bytes(), value.as_bytes()])
    }

    /// Removes the details that may hold personal data.
    pub(super) fn erase_personal(&mut self) {
        self.0.retain(|detail, _| !detail.kind().is_personal());
    }

    /// Renders the details in English. `show_value` returns how one value of a detail is shown.
    pub(crate) fn render(
        &self,
        is_shown: impl Fn(Detail) -> bool,
        show_value: impl Fn(Detail, &str) -> String,
    ) -> String {
        let mut text = String::new();
        for (detail, values) in &self.0 {
            let phrase = detail.phrase();
            if phrase.is_empty() || !is_shown(*detail) {
                continue;
            }

            let shown_values: Vec<_> =
                values.iter().map(|value| show_value(*detail, value)).collect();

            // A phrase that begins with a separator continues the previous phrase.
            let separators = [' ', ':'];
            let phrase = if text.is_empty() {
                phrase.trim_start_matches(separators).to_owned()
            } else if phrase.starts_with(separators) {
                phrase.to_owned()
            } else {
                format!(", {phrase}")
            };

            text.push_str(&phrase.replace("{}", &shown_values.join(", ")));
        }

        text
    }

    /// Returns the details as a JSON object, for a cell of a table.
    pub fn to_json(&self) -> String {
        serde_json::json!(self).to_string()
    }

    /// Returns the members of the details' JSON object, ordered by name.
    fn members(&self) -> Vec<(String, JsonValue)> {
        let mut members = Vec::new();
        for (detail, values) in &self.0 {
            if let Some(value) = JsonValue::of_detail(*detail, values) {
                members.push((detail.name().to_owned(), value));
            }
        }

        members.sort();
        members
    }
}

/// The value of a detail in JSON.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(untagged)]
enum JsonValue {
    Number(u64),
    Flag(bool),
    Text(String),
    List(Vec<Self>),
}

impl JsonValue {
    /// Converts the values of a detail, or returns `None` if a single value is missing.
    fn of_detail(detail: Detail, values: &[String]) -> Option<Self> {
        let mut typed_values = values.iter().map(|value| match (detail.kind(), value.parse()) {
            (DetailKind::Number, Ok(number)) => Self::Number(number),
            (DetailKind::Flag, _) => Self::Flag(true),
            _ => Self::Text(value.clone()),
        });

        if detail.is_list() {
            Some(Self::List(typed_values.collect()))
        } else {
            typed_values.next()
        }
    }

    fn texts(&self) -> Vec<String> {
        match self {
            Self::Number(number) => vec![number.to_string()],
            Self::Flag(flag) => vec![flag.to_string()],
            Self::Text(text) => vec![text.clone()],
            Self::List(values) => values.iter().flat_map(Self::texts).collect(),
        }
    }
}

/// Writes an object whose members are numbers, `true`, strings or arrays, by the details' kinds.
impl Serialize for AuditDetails {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.members())
    }
}

/// Accepts only the members that [`Serialize`] writes. Otherwise, a repeated name or a value of
/// another JSON type could show a reader something other than what the hash covers.
impl<'de> Deserialize<'de> for AuditDetails {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(DetailsVisitor)
    }
}

struct DetailsVisitor;

impl<'de> de::Visitor<'de> for DetailsVisitor {
    type Value = AuditDetails;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object with the details of an audit record")
    }

    fn visit_map<A: de::MapAccess<'de>>(self, mut map: A) -> Result<AuditDetails, A::Error> {
        let mut members: Vec<(String, JsonValue)> = Vec::new();
        while let Some(member) = map.next_entry()? {
            members.push(member);
        }
        members.sort();

        let pairs = members
            .iter()
            .flat_map(|(name, value)| value.texts().into_iter().map(move |text| (name, text)));
        let details = AuditDetails::from_pairs(pairs).map_err(de::Error::custom)?;

        if details.members() != members {
            return Err(de::Error::custom("a detail is repeated or has another JSON type"));
        }

        Ok(details)
    }
}
