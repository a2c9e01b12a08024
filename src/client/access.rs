//! Access: people, their credentials, roles and logins, and the deny-list.

mod admin;
pub(crate) mod bearer;
pub(crate) mod login;
pub mod people;
