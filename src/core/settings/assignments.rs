//! Reads changes of the replicated settings from a command line or a TOML file, and converts them
//! to the form that the API takes: pairs of a name and a text value. An empty value removes the
//! setting.

use std::fs::File;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use toml::{Table, Value};

use crate::domain::{FieldError, SettingDefinition, SettingKind, limits};
use crate::fs::private::read_secret;
use crate::fs::text;

/// The suffix of a key whose value is the path of a file with the setting's value.
const FILE_SUFFIX: &str = "_file";

/// If `key` has the form `NAME_file` and the setting `NAME` is a secret or a file, returns the
/// definition of that setting.
fn definition_for_file_key(key: &str) -> Option<&'static SettingDefinition> {
    SettingDefinition::of(key.strip_suffix(FILE_SUFFIX)?)
        .filter(|definition| needs_file(definition))
}

const fn needs_file(definition: &SettingDefinition) -> bool {
    matches!(definition.kind, SettingKind::File | SettingKind::Secret)
}

/// Returns whether `key` names a replicated setting, with or without `_file`.
pub fn is_replicated(key: &str) -> bool {
    SettingDefinition::of(key).or_else(|| definition_for_file_key(key)).is_some()
}

/// Returns the assignment of `value` to `key`. For a key that ends in `_file`, the value is read
/// from that path, relative to `dir`.
///
/// # Errors
/// Fails if the file cannot be used, or if a secret or a file's content is given directly.
pub fn assignment(key: &str, value: &str, dir: &Path) -> Result<(String, String), FieldError> {
    let invalid_setting_error = |problem: String| FieldError::new(key.to_owned(), problem);
    let Some(definition) = definition_for_file_key(key) else {
        if SettingDefinition::of(key).is_some_and(needs_file) && !value.is_empty() {
            return Err(invalid_setting_error(format!(
                "is read from a file: give its path as {key}{FILE_SUFFIX}"
            )));
        }
        return Ok((key.to_owned(), value.to_owned()));
    };

    let path = dir.join(value);
    // A secret has a smaller size limit than a file, but only the servers enforce that limit. A
    // .pfx file often exceeds it, and should be refused for its wrong format, not for its size.
    let max = limits::MAX_SETTING_FILE_BYTES as u64;
    let content = if definition.kind == SettingKind::Secret {
        text::read(&path, max).map(|secret| secret.trim_end_matches(['\r', '\n']).to_owned())
    } else {
        File::open(&path)
            .and_then(|file| read_secret(file, max))
            .map(|bytes| STANDARD.encode(&*bytes))
    };

    match content {
        Ok(content) if content.is_empty() => {
            Err(invalid_setting_error(format!("{} is empty", path.display())))
        }
        Ok(content) => Ok((definition.name.to_owned(), content)),
        Err(error) => Err(invalid_setting_error(format!("{}: {error}", path.display()))),
    }
}

/// Returns the assignments in a TOML table, whose paths are relative to `dir`. A table such as
/// `[mail.addresses]` replaces all earlier entries, so that a deleted line removes its entry.
pub fn assignments(table: &Table, dir: &Path) -> Result<Vec<(String, String)>, FieldError> {
    let mut assignments = Vec::new();
    for (name, value) in table {
        let Value::Table(section) = value else {
            let problem = "is not a section: write a setting as SECTION.NAME, without quotes";
            return Err(FieldError::new(name.clone(), problem));
        };

        for (key, value) in section {
            let key = format!("{name}.{key}");
            if !is_replicated(&key) {
                let problem = "is not the name of a setting: see `holdfast settings show`";
                return Err(FieldError::new(key, problem));
            }

            let Value::Table(entries) = value else {
                assignments.push(assignment(&key, &format_value(&key, value)?, dir)?);
                continue;
            };

            // The empty value first removes all earlier entries of the table.
            assignments.push((key.clone(), String::new()));
            for (entry, value) in entries {
                assignments.push((format!("{key}.{entry}"), format_value(&key, value)?));
            }
        }
    }

    Ok(assignments)
}

/// Returns the assignments in a TOML file, whose paths are relative to its directory.
pub fn read_assignments(path: &Path) -> Result<Vec<(String, String)>, FieldError> {
    let table =
        super::read_file(path).map_err(|error| FieldError::new("file", error.to_string()))?;
    assignments(&table, crate::fs::parent(path))
}

fn format_value(key: &str, value: &Value) -> Result<String, FieldError> {
    let text = match value {
        Value::String(text) => Some(text.clone()),
        Value::Integer(number) => Some(number.to_string()),
        Value::Array(items) => join_list(items),
        Value::Float(_) | Value::Boolean(_) | Value::Datetime(_) | Value::Table(_) => None,
    };

    let problem = "must be a text, a whole number, or a list of texts without commas";
    text.ok_or_else(|| FieldError::new(key.to_owned(), problem))
}

/// Joins the items of a list with commas. Returns `None` unless all are texts without commas.
fn join_list(items: &[Value]) -> Option<String> {
    let texts = items
        .iter()
        .map(|item| item.as_str().filter(|text| !text.contains(',')))
        .collect::<Option<Vec<_>>>()?;
    Some(texts.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::private::replace_private;

    #[test]
    fn file_gives_flat_assignments_and_errors_name_their_key() {
        let dir = tempfile::tempdir().unwrap();
        replace_private(&dir.path().join("abc"), b"abc\r\n").unwrap();
        replace_private(&dir.path().join("empty"), b"\n").unwrap();
        let read = |text: &str| assignments(&text.parse().unwrap(), dir.path());

        let assigned = read(
            "[directory]\nca_file = 'abc'\npassword_file = 'abc'\n\
             [mail]\naddresses.'a.b' = ['x', 'y']\n\
             [oidc]\nleeway_s = 5",
        );
        let assigned: Vec<_> =
            assigned.unwrap().iter().map(|(key, v)| format!("{key}={v}")).collect();
        let expected = "directory.ca=YWJjDQo= directory.password=abc mail.addresses= \
                        mail.addresses.a.b=x,y oidc.leeway_s=5";
        assert_eq!(assigned.join(" "), expected);

        for (key, value) in [
            ("mail.password", "'hunter2'"),
            ("mail.password_file", "'empty'"),
            ("oidc.ca_file", "'missing'"),
            ("oidc.algorithms", "['a,b']"),
            ("oidc.issuer", "true"),
            ("portal.cert", "'abc'"),
            ("portal", "'abc'"),
        ] {
            let error = read(&format!("{key} = {value}")).unwrap_err();
            assert!(error.field == key && !error.problem.contains("hunter2"), "{error}");
        }
    }
}
