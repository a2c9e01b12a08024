//! The subcommands of `holdfast user` that help a person to log in to the portal.

use holdfast_client::console::{CliError, CommandResult, Exit, Show, TextOutput, time};
use holdfast_core::domain::Fingerprint;
use serde::Serialize;

use crate::Context;

/// The subcommands of `holdfast user` that help a person to log in to the portal.
#[derive(Debug, clap::Subcommand)]
pub enum PortalCommand {
    /// Print a link that logs you in to the portal, without a certificate in the browser
    ///
    /// The link works once, within 5 minutes. The session has the roles of your certificate, is no
    /// second factor, and ends when the certificate is denied. If the browser warns about the
    /// portal's certificate, compare its SHA-256 fingerprint with the one that is printed.
    ///
    /// Example: `holdfast user login-link`
    LoginLink,
    /// End the pause that follows wrong passwords for an Active Directory account
    ///
    /// The domain counts wrong passwords too. If its count still prevents a login, the command
    /// reports that, and you must also unlock the account in the domain.
    ///
    /// Example: `holdfast user unlock hugo`
    Unlock {
        /// A name that the login page accepts, or ad/SID
        account: String,
    },
}

/// The result of `holdfast user login-link`.
#[derive(Serialize)]
struct LoginLinkView<'a> {
    url: &'a str,
    expires_ms: u64,
    portal_fingerprint: String,
    #[serde(skip)]
    fingerprint: Fingerprint,
}

impl Show for LoginLinkView<'_> {
    fn text_output(&self) -> TextOutput {
        let bytes = self.fingerprint.as_bytes();
        TextOutput::new()
            .line(format!("Open this link before {}. It works once:", time(self.expires_ms)))
            .line(self.url)
            .line("If the browser warns about the portal's certificate, view the certificate.")
            .line("Continue only if its SHA-256 fingerprint is this one, in either notation:")
            .line(hex::encode(bytes))
            .line(bytes.map(|byte| format!("{byte:02X}")).join(":"))
    }
}

/// The result of `holdfast user unlock`.
#[derive(Serialize)]
struct UnlockedView {
    login: String,
    display_name: String,
    internal_port_paused: bool,
    self_service_port_paused: bool,
}

impl Show for UnlockedView {
    fn text_output(&self) -> TextOutput {
        let describe_pause =
            |is_paused| if is_paused { "still paused" } else { "not paused" }.to_owned();
        TextOutput::new().key_values([
            ("account", format!("{}, {}", self.display_name, self.login)),
            ("internal port", describe_pause(self.internal_port_paused)),
            ("self-service port", describe_pause(self.self_service_port_paused)),
        ])
    }
}

pub(super) async fn run(context: &Context, command: PortalCommand) -> CommandResult {
    let client = context.connection.client()?;

    match command {
        PortalCommand::LoginLink => {
            let link = client.create_login_link().await?;
            context.printer.print(&LoginLinkView {
                url: &link.url,
                expires_ms: link.expires_ms,
                portal_fingerprint: link.portal_fingerprint.to_string(),
                fingerprint: link.portal_fingerprint,
            })?;
        }
        PortalCommand::Unlock { account } => {
            let response = client.unlock_login(&account).await?;
            let view = UnlockedView {
                login: response.login,
                display_name: response.display_name,
                internal_port_paused: response.internal_port_paused,
                self_service_port_paused: response.self_service_port_paused,
            };
            context.printer.print(&view)?;

            if view.internal_port_paused || view.self_service_port_paused {
                return Err(CliError::failed(
                    "the account is locked in the domain, or too close to the domain's lockout \
                     threshold. Unlock it there too, with `Unlock-ADAccount` or `samba-tool user \
                     unlock`",
                ));
            }
        }
    }
    Ok(Exit::Ok)
}
