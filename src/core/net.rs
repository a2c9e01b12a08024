//! The one way in which Holdfast opens TCP connections and listening sockets.
//!
//! A connection is established in [`Step`]s. Each step has its own timeout, and an error names the
//! step that failed. The resolver keeps the last good addresses of each name, and the addresses
//! are raced as in RFC 8305. A caller with a short deadline uses a [`BackgroundAttempt`], so that
//! the deadline does not cancel the work that its next call needs.

mod background;
mod host;
mod listen;
mod race;
mod resolver;
mod saved;
mod step;

pub use background::BackgroundAttempt;
pub use host::{host_and_port, host_of, parse_host, without_brackets};
pub use listen::{all_addresses, listen, listen_with_backlog};
pub use race::{connect, connect_rotated, connect_with, probe, reconnect};
pub use resolver::{check_names, prefetch, resolve};
pub use saved::SavedAddresses;
pub use step::{ConnectError, Progress, Step, describe_connect_error};

#[cfg(test)]
mod tests;
