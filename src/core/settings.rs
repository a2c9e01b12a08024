//! What the configurations of server and agent have in common: flags over environment over a TOML file over defaults, unknown keys
//! refused, every fault with its key.

use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;

use crate::fs::text;

/// Longest file of a configuration, in bytes.
const FILE_BYTES: u64 = 1024 * 1024;

/// One layer of a configuration: a struct whose every key may be missing, and that another one can be laid over.
#[macro_export]
macro_rules! layer {
    ($(#[$meta:meta])* $name:ident { $($(#[$field_meta:meta])* $field:ident: $type:ty,)* }
        $(nested { $($nested:ident: $nested_type:ty,)* })?) => {
        $(#[$meta])*
        #[derive(Debug, Clone, Default, serde::Deserialize, clap::Args)]
        #[serde(deny_unknown_fields, default)]
        pub struct $name {
            $($(#[$field_meta])* pub $field: Option<$type>,)*
            $($(
                #[command(flatten)]
                pub $nested: $nested_type,
            )*)?
        }

        impl $name {
            /// Fills what is missing from `lower`.
            #[must_use]
            pub fn over(self, lower: Self) -> Self {
                Self {
                    $($field: self.$field.or(lower.$field),)*
                    $($($nested: self.$nested.over(lower.$nested),)*)?
                }
            }
        }
    };
}

pub use crate::layer;

/// What is wrong with the configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A key has no valid value.
    #[error("{key}: {what}")]
    Key {
        /// The key, such as `tls.cert`.
        key: &'static str,
        /// What is wrong, for a person.
        what: String,
    },
    /// The file can't be read.
    #[error("{}: {source}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// The file is no configuration.
    #[error("{}: {}", path.display(), source.to_string().trim_end())]
    Parse {
        /// The file.
        path: PathBuf,
        /// Where and why.
        source: Box<toml::de::Error>,
    },
}

/// Reads a file of a configuration.
pub fn read_file<T: DeserializeOwned>(path: &Path) -> Result<T, ConfigError> {
    let text = text::read(path, FILE_BYTES)
        .map_err(|source| ConfigError::Read { path: path.to_owned(), source })?;
    toml::from_str(&text)
        .map_err(|source| ConfigError::Parse { path: path.to_owned(), source: Box::new(source) })
}

/// A key has no valid value.
pub fn fault(key: &'static str, what: impl Into<String>) -> ConfigError {
    ConfigError::Key { key, what: what.into() }
}

/// The value of a key that has no default.
pub fn required<T>(key: &'static str, value: Option<T>) -> Result<T, ConfigError> {
    value.ok_or_else(|| fault(key, "is missing"))
}

/// Checks `host:port` with a port from 1.
pub fn is_host_and_port(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let bare = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    let host_fits = match bare {
        Some(inner) => inner.parse::<std::net::Ipv6Addr>().is_ok(),
        None => {
            (1..=253).contains(&host.len())
                && host.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-'))
        }
    };
    host_fits && port.parse::<u16>().is_ok_and(|port| port > 0)
}

/// The path of a file that is there and can be read.
pub fn readable(key: &'static str, value: Option<PathBuf>) -> Result<PathBuf, ConfigError> {
    let path = required(key, value)?;
    check_readable(key, &path)?;
    Ok(path)
}

fn check_readable(key: &'static str, path: &Path) -> Result<(), ConfigError> {
    let opened = std::fs::File::open(path).and_then(|file| file.metadata());
    match opened {
        Ok(metadata) if metadata.is_file() => Ok(()),
        Ok(_) => Err(fault(key, format!("{} is not a file", path.display()))),
        Err(error) => Err(fault(key, format!("{}: {error}", path.display()))),
    }
}

/// A number within its limits.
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
        Err(fault(key, format!("is {value}, must be {} to {}", range.start(), range.end())))
    }
}
