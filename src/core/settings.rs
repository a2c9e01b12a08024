//! Configuration handling shared by the server and the agent. The order of precedence is flags,
//! environment, TOML file, defaults. Unknown keys are rejected, and every error names its key.

mod assignments;

use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;

use crate::fs::text;

pub use assignments::{assignment, assignments, is_replicated, read_assignments};

/// Maximum size of a configuration file, in bytes.
const MAX_FILE_BYTES: u64 = 1024 * 1024;

/// Defines one configuration layer: a struct in which every key is optional, and that can be merged
/// with another layer.
#[macro_export]
macro_rules! layer {
    ($(#[doc = $about:tt])* $name:ident
        { $($(#[doc = $doc:tt])* #[arg $arg:tt] $(#[serde $serde:tt])? $field:ident: $type:ty,)* }
        $(nested { $($nested:ident: $nested_type:ty,)* })?) => {
        $(#[doc = $about])*
        #[derive(Debug, Clone, Default, serde::Deserialize, clap::Args)]
        #[serde(deny_unknown_fields, default)]
        pub struct $name {
            $($(#[doc = $doc])* #[arg $arg] $(#[serde $serde])? pub $field: Option<$type>,)*
            $($(
                #[command(flatten)]
                pub $nested: $nested_type,
            )*)?
        }

        impl $name {
            /// Merges two configuration layers, taking the values that `self` lacks from `lower`.
            #[must_use]
            pub fn over(self, lower: Self) -> Self {
                Self {
                    $($field: self.$field.or(lower.$field),)*
                    $($($nested: self.$nested.over(lower.$nested),)*)?
                }
            }

            /// Returns true if no key is set in this layer or its nested tables.
            #[allow(dead_code, reason = "only optional tables need it")]
            pub fn is_empty(&self) -> bool {
                [$(self.$field.is_none(),)* $($(self.$nested.is_empty(),)*)?]
                    .into_iter()
                    .all(|is_unset| is_unset)
            }

            /// Describes this layer, as the table `name`, and its nested tables for the manual.
            #[cfg(test)]
            pub fn tables(name: &'static str) -> Vec<$crate::testing::reference::SettingsTable> {
                let table = $crate::testing::reference::SettingsTable {
                    name,
                    description: concat!($($about),*),
                    keys: &[$((stringify!($field), concat!($($doc),*))),*],
                };
                [vec![table] $($(, <$nested_type>::tables(stringify!($nested)))*)?].concat()
            }
        }
    };
}

pub use crate::layer;

/// A configuration error.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A configuration key is missing or has an invalid value.
    #[error("{key}: {problem}")]
    Key {
        /// The missing or invalid configuration key, such as `tls.cert`.
        key: &'static str,
        /// A human-readable description of what is wrong with the setting.
        problem: String,
    },
    /// A server's configuration file has a key that is a replicated setting.
    #[error(
        "{}: {key} is a setting of the whole cluster: move it to a file of its own, and run \
         `holdfast settings set --file FILE`",
        path.display()
    )]
    Replicated { path: PathBuf, key: String },
    /// The configuration file cannot be read.
    #[error("{}: {source}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    /// The configuration file is not valid TOML, or has an unknown key or a value of the wrong
    /// type.
    #[error("{}: {}", path.display(), source.to_string().trim_end())]
    Parse {
        path: PathBuf,
        /// The TOML parse error, with its position in the configuration file.
        source: Box<toml::de::Error>,
    },
}

/// Reads and parses a configuration file.
pub fn read_file<T: DeserializeOwned>(path: &Path) -> Result<T, ConfigError> {
    let text = text::read(path, MAX_FILE_BYTES)
        .map_err(|source| ConfigError::Read { path: path.to_owned(), source })?;
    toml::from_str(&text)
        .map_err(|source| ConfigError::Parse { path: path.to_owned(), source: Box::new(source) })
}

/// Creates the error for a configuration key without a valid value.
pub fn invalid_setting(key: &'static str, problem: impl Into<String>) -> ConfigError {
    ConfigError::Key { key, problem: problem.into() }
}

/// Returns the value of a configuration key that has no default, or an error if it is missing.
pub fn required<T>(key: &'static str, value: Option<T>) -> Result<T, ConfigError> {
    value.ok_or_else(|| invalid_setting(key, "is missing"))
}

/// Returns true if `text` is a valid `host:port` with a non-zero port.
pub fn is_host_and_port(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };

    let in_brackets = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));

    // An IPv6 address is written in brackets. Any other host is a DNS name, which has at most 253
    // characters, or an IPv4 address.
    let host_fits = match in_brackets {
        Some(inner) => inner.parse::<std::net::Ipv6Addr>().is_ok(),
        None => {
            (1..=253).contains(&host.len())
                && host.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-'))
        }
    };

    host_fits && port.parse::<u16>().is_ok_and(|port| port > 0)
}

/// Returns the configured path after checking that it is a readable file.
pub fn require_readable(key: &'static str, value: Option<PathBuf>) -> Result<PathBuf, ConfigError> {
    let path = required(key, value)?;
    check_readable(key, &path)?;
    Ok(path)
}

fn check_readable(key: &'static str, path: &Path) -> Result<(), ConfigError> {
    match std::fs::File::open(path).and_then(|file| file.metadata()) {
        Ok(metadata) if metadata.is_file() => Ok(()),
        Ok(_) => Err(invalid_setting(key, format!("{} is not a file", path.display()))),
        Err(error) => Err(invalid_setting(key, format!("{}: {error}", path.display()))),
    }
}

/// Returns a numeric setting's value, or `default` if it is unset. Fails if the result is outside
/// `range`.
pub fn between(
    key: &'static str,
    value: Option<u64>,
    default: u64,
    range: std::ops::RangeInclusive<u64>,
) -> Result<u64, ConfigError> {
    let value = value.unwrap_or(default);
    if range.contains(&value) {
        Ok(value)
    } else {
        Err(invalid_setting(
            key,
            format!("is {value}, must be {} to {}", range.start(), range.end()),
        ))
    }
}
