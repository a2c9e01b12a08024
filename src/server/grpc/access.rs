//! Access: people, their credentials, roles and logins, and the deny-list.

pub(super) mod admin;
pub(super) mod login;
pub(super) mod people;
pub(super) mod renewal;
