//! Access: people, their credentials, roles and logins, and the deny-list.

pub(crate) mod login;
pub(crate) mod people;
pub(crate) mod person;
