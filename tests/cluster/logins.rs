//! Tests of logins and of the portal in a browser.

pub(crate) mod login;
pub(crate) mod oidc;
pub(crate) mod portal;
