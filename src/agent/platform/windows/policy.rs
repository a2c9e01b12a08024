//! The settings that Group Policy and Intune write to the registry, as the template in
//! `deploy/windows/policy` defines them. Each value has the name of its configuration key.

use holdfast_core::crypto::Authority;
use holdfast_core::settings::{ConfigError, invalid_setting};

use crate::config::Layer;

/// The registry key of the settings, below `HKEY_LOCAL_MACHINE`. Only administrators can write it,
/// and all users can read it.
pub const KEY: &str = r"SOFTWARE\Policies\Holdfast\Agent";

/// The data of a registry value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RegistryValue {
    /// A `REG_SZ` string.
    Text(String),
    /// The strings of a `REG_MULTI_SZ` value.
    Lines(Vec<String>),
    /// A `REG_DWORD` number.
    Number(u32),
    /// A value of a type that no setting has.
    Other,
}

/// The agent's settings in the registry.
#[derive(Debug)]
pub struct Policy {
    /// All settings except for the node CA.
    pub layer: Layer,
    /// The node CA's certificates in PEM. The registry holds the certificates instead of a path,
    /// because Intune's templates cannot deliver files.
    pub node_ca: Option<String>,
}

impl Policy {
    /// Reads the settings through `value`, which looks up a registry value by its name. Values with
    /// unknown names are ignored, so that a newer template does not stop older agents.
    pub fn read(
        value: impl Fn(&'static str) -> Result<Option<RegistryValue>, ConfigError>,
    ) -> Result<Self, ConfigError> {
        let mut layer = Layer {
            servers: read_lines(&value, "servers")?,
            token_file: read_text(&value, "token_file")?.map(Into::into),
            volumes: read_lines(&value, "volumes")?
                .map(|paths| paths.into_iter().map(Into::into).collect()),
            ..Layer::default()
        };
        layer.report.every_s = read_number(&value, "report.every_s")?;
        layer.report.jitter_s = read_number(&value, "report.jitter_s")?;
        layer.keys.rotate_after_days = read_number(&value, "keys.rotate_after_days")?;

        let node_ca = read_lines(&value, "node_ca")?.map(|lines| lines.join("\n") + "\n");
        if let Some(pem) = &node_ca {
            Authority::from_pem("node", pem.as_bytes())
                .map_err(|error| invalid_setting("node_ca", format!(r"in HKLM\{KEY}: {error}")))?;
        }

        Ok(Self { layer, node_ca })
    }
}

/// A function that returns the registry value of a name.
type Lookup<'a> = &'a dyn Fn(&'static str) -> Result<Option<RegistryValue>, ConfigError>;

/// Reads a `REG_SZ` setting, which counts as unset if it is blank.
fn read_text(value: Lookup<'_>, name: &'static str) -> Result<Option<String>, ConfigError> {
    match value(name)? {
        None => Ok(None),
        Some(RegistryValue::Text(text)) => Ok(non_blank(&text)),
        Some(_) => Err(wrong_type(name, "REG_SZ")),
    }
}

/// Reads a `REG_MULTI_SZ` setting without its blank lines.
fn read_lines(value: Lookup<'_>, name: &'static str) -> Result<Option<Vec<String>>, ConfigError> {
    match value(name)? {
        None => Ok(None),
        Some(RegistryValue::Lines(lines)) => {
            Ok(Some(lines.iter().filter_map(|line| non_blank(line)).collect()))
        }
        Some(_) => Err(wrong_type(name, "REG_MULTI_SZ")),
    }
}

/// Reads a `REG_DWORD` setting.
fn read_number(value: Lookup<'_>, name: &'static str) -> Result<Option<u64>, ConfigError> {
    match value(name)? {
        None => Ok(None),
        Some(RegistryValue::Number(number)) => Ok(Some(u64::from(number))),
        Some(_) => Err(wrong_type(name, "REG_DWORD")),
    }
}

fn non_blank(text: &str) -> Option<String> {
    let text = text.trim();
    if text.is_empty() { None } else { Some(text.to_owned()) }
}

fn wrong_type(name: &'static str, expected: &str) -> ConfigError {
    invalid_setting(name, format!(r"must have the type {expected} in HKLM\{KEY}"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::panic, reason = "a panic fails the test")]
mod tests {
    use std::cell::RefCell;
    use std::collections::BTreeSet;

    use super::*;
    use crate::config::Config;
    use crate::config::tests::config;

    const ADMX: &str = include_str!("../../../../deploy/windows/policy/holdfast.admx");
    const ADML: &str = include_str!("../../../../deploy/windows/policy/en-US/holdfast.adml");
    const MANUAL: &str = include_str!("../../../../docs/install/windows-fleet.md");

    /// Returns each piece of `text` that is enclosed by `open` and `close`.
    fn between<'a>(text: &'a str, open: &str, close: &str) -> Vec<&'a str> {
        text.split(open).skip(1).map(|rest| rest.split_once(close).unwrap().0).collect()
    }

    fn attribute<'a>(tag: &'a str, name: &str) -> &'a str {
        between(tag, &format!(" {name}=\""), "\"").first().unwrap()
    }

    /// An input field of the template.
    struct Element<'a> {
        /// The element type, such as `text`.
        kind: &'a str,
        /// The name of the registry value.
        name: &'a str,
        /// The whole tag.
        tag: &'a str,
    }

    fn elements(admx: &str) -> Vec<Element<'_>> {
        between(admx, "<", ">")
            .into_iter()
            .filter(|tag| tag.contains(" valueName="))
            .map(|tag| Element {
                kind: tag.split(' ').next().unwrap(),
                name: attribute(tag, "valueName"),
                tag,
            })
            .collect()
    }

    fn only(name: &str, value: &RegistryValue) -> Result<Policy, ConfigError> {
        Policy::read(|requested| Ok((requested == name).then(|| value.clone())))
    }

    #[test]
    fn template_and_manual_have_exactly_the_values_that_the_agent_reads() {
        let read = RefCell::new(BTreeSet::new());
        Policy::read(|name| {
            read.borrow_mut().insert(name);
            Ok(None)
        })
        .unwrap();

        let names: BTreeSet<_> = elements(ADMX).iter().map(|element| element.name).collect();
        assert_eq!(names, read.into_inner());
        assert!(names.iter().all(|name| MANUAL.contains(&format!("`{name}`"))));
        for policy in between(ADMX, "<policy ", ">") {
            assert_eq!((attribute(policy, "key"), attribute(policy, "class")), (KEY, "Machine"));
        }
    }

    #[test]
    fn each_field_of_the_template_sets_its_key_with_the_agents_type_and_limits() {
        let (_dir, base) = config();
        let pem = std::fs::read_to_string(&base.node_ca).unwrap();
        let effective_value_of = |name, value| {
            let file: Layer = toml::from_str(&base.to_toml().unwrap()).unwrap();
            let config = Config::from_layer(only(name, &value)?.layer.over(file))?;
            let config = serde_json::to_value(config).unwrap();
            let value = config.pointer(&format!("/{}", name.replace('.', "/")));
            Ok::<_, ConfigError>(value.unwrap().to_string())
        };

        for Element { kind, name, tag } in elements(ADMX) {
            let error = only(name, &RegistryValue::Other).unwrap_err().to_string();
            assert!(error.starts_with(name) && error.contains(KEY), "{error}");

            let example = match name {
                "token_file" | "volumes" => "/dev/example",
                _ => "example.org:1",
            };
            let value = match kind {
                "multiText" if name == "node_ca" => {
                    let lines = RegistryValue::Lines(pem.lines().map(str::to_owned).collect());
                    assert_eq!(only(name, &lines).unwrap().node_ca.unwrap().trim(), pem.trim());
                    assert!(only(name, &RegistryValue::Lines(vec!["x".to_owned()])).is_err());
                    continue;
                }
                "multiText" => RegistryValue::Lines(vec![format!(" {example} "), String::new()]),
                "text" => RegistryValue::Text(example.to_owned()),
                "decimal" => {
                    let [min, max] = ["minValue", "maxValue"]
                        .map(|limit| attribute(tag, limit).parse::<u32>().unwrap());
                    for inside in [min, max] {
                        let actual =
                            effective_value_of(name, RegistryValue::Number(inside)).unwrap();
                        assert_eq!(actual, inside.to_string(), "{name}");
                    }
                    for outside in [min.wrapping_sub(1), max + 1] {
                        assert!(
                            effective_value_of(name, RegistryValue::Number(outside)).is_err(),
                            "{name}"
                        );
                    }
                    continue;
                }
                other => panic!("the agent reads no {other} element"),
            };
            assert!(effective_value_of(name, value).unwrap().contains(example), "{name}");
        }
    }

    #[test]
    fn language_file_has_exactly_the_texts_and_controls_of_the_template() {
        let to_set = |items: Vec<&'static str>| items.into_iter().collect::<BTreeSet<_>>();

        for kind in ["string", "presentation"] {
            let used = to_set(between(ADMX, &format!("$({kind}."), ")"));
            assert_eq!(used, to_set(between(ADML, &format!("<{kind} id=\""), "\"")));
        }

        for policy in between(ADMX, "<policy ", "</policy>") {
            let id = *between(policy, "$(presentation.", ")").first().unwrap();
            let controls =
                between(ADML, &format!("<presentation id=\"{id}\">"), "</presentation>").concat();
            assert_eq!(controls.matches(" refId=").count(), elements(policy).len(), "{id}");

            for Element { kind, tag, .. } in elements(policy) {
                let control =
                    if kind == "decimal" { "decimalTextBox" } else { &format!("{kind}Box") };
                let expected = format!("<{control} refId=\"{}\"", attribute(tag, "id"));
                assert!(controls.contains(&expected), "{expected}");
            }
        }

        assert!(!ADMX.contains("<using "), "Intune would require another template first");
    }
}
