//! Access: people, their credentials, roles and logins, and the deny-list.

pub mod cert;
pub mod login;
pub(crate) mod token_file;
pub mod user;
