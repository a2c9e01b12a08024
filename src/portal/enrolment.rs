//! The list of enrolment tokens, and the commands that enrol a device with one.

use std::cmp::Reverse;
use std::sync::Arc;

use axum::extract::{Query, State};
use holdfast_core::named_enum;
use holdfast_proto::v1;

use super::Portal;
use super::access::person::PortalUser;
use super::catalogue::Action;
use super::layout::Page;
use super::layout::cell::{Cell, Status, Tone, grouped};
use super::layout::frame::Frame;
use super::layout::table::{Row, Table};
use super::params::Params;
use super::response::{Failure, HandlerResult};

const TOKEN_COLUMNS: [&str; 7] =
    ["Enrols", "Status", "Used", "Expires", "Created by", "Created", "Token"];

// The commands name the set-up file instead of its token, which would otherwise end up in shell
// histories, process lists and installer logs.
const LINUX_COMMANDS: &str = "apt install ./holdfast-agent_*.deb\n\
                              holdfast-agent enrol holdfast-setup.toml\n\
                              holdfast-agent status";
const WINDOWS_COMMAND: &str = "msiexec /i holdfast-agent.msi /qn SETUPFILE=holdfast-setup.toml";

named_enum! {
    /// Whether devices can still enrol with a token.
    enum TokenStatus {
        Active = "Active",
        Revoked = "Revoked",
        Expired = "Expired",
        UsedUp = "Used up",
    }
}

impl Status for TokenStatus {
    fn tone(&self) -> Tone {
        match self {
            Self::Active => Tone::Good,
            Self::Revoked | Self::Expired | Self::UsedUp => Tone::Neutral,
        }
    }
}

/// Adds the commands that install the agent and enrol a device with a set-up file.
pub(super) fn show_install_commands(page: &mut Page) {
    page.heading("Install and enrol", None);
    page.text(
        "Put the agent's package and the set-up file, named holdfast-setup.toml, into one \
         directory on the device. The file has the servers' addresses and the token, so do not \
         leave it where all users can read it, such as in SYSVOL.",
    );

    page.text("On Linux, as root (with dnf and the .rpm file on RPM-based systems):");
    page.commands(LINUX_COMMANDS);
    page.text("On Windows, where the agent is a preview, as an administrator on a local drive:");
    page.commands(WINDOWS_COMMAND);
}

fn token_status(token: &v1::EnrolmentToken, frame: &Frame) -> TokenStatus {
    if token.revoked {
        TokenStatus::Revoked
    } else if token.expires_at_ms <= frame.now_ms {
        TokenStatus::Expired
    } else if token.used >= token.count {
        TokenStatus::UsedUp
    } else {
        TokenStatus::Active
    }
}

fn token_row(token: &v1::EnrolmentToken, frame: &Frame) -> Row {
    let status = token_status(token, frame);
    let admits = format!("Group {}", token.group);
    let link = Params::from([("group", token.group.as_str())]).url("/devices");
    let mut usage = Cell::number(token.used.into());
    usage.text = format!("{} of {}", usage.text, grouped(token.count.into()));

    // An expired or used-up token can still be revoked, because that clears the fault that is
    // reported for the token.
    let revoke_link = if status == TokenStatus::Revoked {
        None
    } else {
        frame.action(Action::TOKEN_REVOKE, [("token_id", &token.token_id)])
    };

    Row::new([
        Cell::text(admits).to(if frame.reads_devices { link } else { String::new() }),
        Cell::status(status),
        usage,
        frame.ago(token.expires_at_ms),
        frame.person(&token.issued_by),
        frame.ago(token.issued_at_ms),
        Cell::code(token.token_id.get(..8).unwrap_or_default()),
    ])
    .action(revoke_link)
}

impl Portal {
    /// Adds the token with this id to a page, as the servers know it.
    pub(super) async fn describe_token(
        &self,
        person: &PortalUser,
        page: &mut Page,
        id: &str,
    ) -> Result<(), Failure> {
        let tokens = self.enrolment_tokens(person).await?;
        match tokens.iter().find(|token| token.token_id == id) {
            Some(token) => {
                self.add_names(&mut page.frame, [(&token.issued_by, token.issued_at_ms)])?;
                page.facts(TOKEN_COLUMNS.into_iter().zip(token_row(token, &page.frame).cells));
            }
            None => page.notice(Tone::Warning, "This token does not exist."),
        }
        Ok(())
    }
}

/// Shows the enrolment tokens, newest first.
pub(super) async fn enrolment(
    State(portal): State<Arc<Portal>>,
    person: PortalUser,
    Query(params): Query<Params>,
) -> HandlerResult {
    let mut tokens = portal.enrolment_tokens(&person).await?;
    tokens.sort_by_key(|token| Reverse(token.issued_at_ms));

    let intro = "A device enrols with a set-up file, which holds one of these tokens.";
    let mut page = Page::new(portal.frame(&person)?, "Enrolment", intro);
    page.buttons(page.frame.action(Action::TOKEN, []));
    let people = tokens.iter().map(|token| (&token.issued_by, token.issued_at_ms));
    portal.add_names(&mut page.frame, people)?;

    if tokens.iter().any(|token| token_status(token, &page.frame) == TokenStatus::Active) {
        show_install_commands(&mut page);
        page.heading("Tokens", None);
    }

    let rows = tokens.iter().map(|token| token_row(token, &page.frame));
    let table = Table::new("List of tokens", TOKEN_COLUMNS, rows)
        .or_else("No set-up file has been created yet.");
    page.list(table, &params)
}
