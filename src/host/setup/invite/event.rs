//! The output of `holdfast cluster invite`.

use holdfast_client::console::{Show, TextOutput};
use holdfast_client::views::ChangedView;
use serde::Serialize;

/// A step of the admission of one host.
#[derive(Serialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub(super) enum Event<'a> {
    /// The command waits for the host to present the invitation.
    Invitation { host: &'a str, node_id: u64, restore: bool, invitation: String },
    /// The host is a server with a vote.
    Joined { host: &'a str, node_id: u64, changed: bool },
}

impl Show for Event<'_> {
    fn text_output(&self) -> TextOutput {
        match self {
            Self::Invitation { host, node_id, restore, invitation } => {
                let restore = if *restore { " --restore BACKUP" } else { "" };
                TextOutput::new()
                    .line(format!("On {host}, which is to be server {node_id}, run"))
                    .line("")
                    .line(format!("  holdfast setup server --host {host} --join{restore}"))
                    .line("")
                    .line("and paste this. It is valid for one use within an hour:")
                    .line("")
                    .line(invitation)
            }
            Self::Joined { host, node_id, changed } => {
                let description = format!("server {node_id} ({host}) is a member and has a vote");
                ChangedView { what: description, changed: *changed }.text_output()
            }
        }
    }
}
