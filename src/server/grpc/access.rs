//! Access: people, their credentials, roles and logins, and the deny-list.

pub(super) mod admin;
mod grantees;
pub(super) mod login;
pub(super) mod people;
pub(super) mod renewal;
