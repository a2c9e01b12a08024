//! The view of an announced change of the primary user.

use holdfast_proto::v1;
use serde::Serialize;

use super::user_text;
use crate::console::time;

/// An announced change of a device's primary user.
#[derive(Debug, Serialize)]
pub struct PrimaryUserChangeView {
    /// The user who is due to become the primary user.
    pub user: String,
    /// The present primary user, if there is one.
    pub replaced: Option<String>,
    /// The earliest time of the change, in milliseconds since the Unix epoch.
    pub due_at_ms: u64,
}

impl From<v1::PrimaryUserChange> for PrimaryUserChangeView {
    fn from(change: v1::PrimaryUserChange) -> Self {
        Self {
            user: change.user.as_ref().map(user_text).unwrap_or_default(),
            replaced: change.replaced.as_ref().map(user_text),
            due_at_ms: change.due_at_ms,
        }
    }
}

impl PrimaryUserChangeView {
    /// Returns sentences that state the change and how to prevent it.
    pub fn warning(&self) -> String {
        let change = match &self.replaced {
            Some(replaced) => format!("replace {replaced} as"),
            None => "become".to_owned(),
        };
        format!(
            "{} is due to {change} the primary user, with the device's first report \
             after {}. To prevent that, remove this user or assign another.",
            self.user,
            time(self.due_at_ms),
        )
    }
}
