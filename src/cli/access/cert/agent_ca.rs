//! `holdfast cert agent-ca`: manages the CAs that sign the certificates of enrolling devices.

use holdfast_client::ErrorReason;
use holdfast_client::console::{CliError, CommandResult, Exit, Show, TextOutput, time};
use holdfast_client::views::ChangedView;
use holdfast_core::crypto::certificate_pem;
use holdfast_core::domain::{DenialSubject, Fingerprint};
use holdfast_proto::v1;
use serde::Serialize;

use crate::Context;

/// The number that stands for the CAs in `tls.agent_ca`. The cluster's own CAs start at 1.
const CONFIGURED_CA_NUMBER: u32 = 0;

/// Subcommands of `holdfast cert agent-ca`.
#[derive(Debug, clap::Subcommand)]
pub enum AgentCaCommand {
    /// Create the CA that signs device certificates
    ///
    /// Its private key never leaves the cluster.
    Create {
        /// Create a new CA that signs from now on
        ///
        /// Certificates from the previous CA stay valid and can be renewed at any time.
        #[arg(long)]
        replace: bool,
    },
    /// Withdraw a CA, so that its certificates are rejected
    ///
    /// All servers reject devices with such a certificate within a second. The CA that currently
    /// signs cannot be withdrawn.
    Withdraw {
        /// Number of the CA; 0 means the CAs in tls.agent_ca
        number: u32,
        /// Reason for the withdrawal; shown in listings and the audit log
        #[arg(long)]
        reason: String,
    },
    /// Restore a withdrawn CA, so that its certificates are valid again
    Restore {
        /// Number of the CA; 0 means the CAs in tls.agent_ca
        number: u32,
    },
    /// List the agent CAs and their certificates
    List,
}

pub(super) async fn run(context: &Context, command: AgentCaCommand) -> CommandResult {
    let client = context.connection.client()?;

    match command {
        AgentCaCommand::Create { replace } => {
            // Without `--replace`, always ask for CA 1, so that the servers refuse if a CA exists.
            let last = if replace { client.agent_cas().await?.len() } else { 0 };
            let number = u32::try_from(last.saturating_add(1)).unwrap_or(u32::MAX);

            let agent_ca = client.create_agent_ca(number).await.map_err(|error| {
                let mut error = CliError::from(error);
                if error.has_reason(ErrorReason::AgentCaNumber) && !replace {
                    error.add_advice(
                        "an agent CA already exists: --replace creates the next one".to_owned(),
                    );
                }
                error
            })?;

            context.printer.print(&AgentCaView::from(agent_ca))?;
        }
        AgentCaCommand::Withdraw { number, reason } => {
            let changed = client.deny(&DenialSubject::AgentCa(number), &reason).await?;
            let description = format!("agent CA {number} is withdrawn");
            context.printer.print(&ChangedView { what: description, changed })?;

            crate::warn_of_stranded_machines(context.printer, &client).await;
        }
        AgentCaCommand::Restore { number } => {
            let changed = client.allow(&DenialSubject::AgentCa(number)).await?;
            let description = format!("agent CA {number} is restored");
            context.printer.print(&ChangedView { what: description, changed })?;
        }
        AgentCaCommand::List => {
            let denials = client.denials().await?;
            let is_withdrawn = |number| {
                let subject = DenialSubject::AgentCa(number).to_string();
                denials.iter().any(|denial| denial.subject == subject)
            };

            let agent_cas = client
                .agent_cas()
                .await?
                .into_iter()
                .map(|ca| AgentCaView {
                    withdrawn: is_withdrawn(ca.number),
                    ..AgentCaView::from(ca)
                })
                .collect();

            let configured_withdrawn = is_withdrawn(CONFIGURED_CA_NUMBER);
            let view = AgentCasView { configured_withdrawn, agent_cas };
            context.printer.print(&view)?;
        }
    }

    Ok(Exit::Ok)
}

#[derive(Debug, Serialize)]
struct AgentCaView {
    number: u32,
    fingerprint: String,
    not_after_ms: u64,
    withdrawn: bool,
    certificate_pem: String,
}

impl From<v1::AgentCa> for AgentCaView {
    fn from(ca: v1::AgentCa) -> Self {
        Self {
            number: ca.number,
            fingerprint: Fingerprint::of(&ca.certificate).to_string(),
            not_after_ms: ca.not_after_ms,
            withdrawn: false,
            certificate_pem: certificate_pem(&ca.certificate),
        }
    }
}

impl Show for AgentCaView {
    fn text_output(&self) -> TextOutput {
        TextOutput::new().key_values([
            ("agent CA", self.number.to_string()),
            ("fingerprint", self.fingerprint.clone()),
            ("valid until", time(self.not_after_ms)),
        ])
    }
}

#[derive(Debug, Serialize)]
struct AgentCasView {
    /// True if the CAs in `tls.agent_ca` are withdrawn.
    configured_withdrawn: bool,
    agent_cas: Vec<AgentCaView>,
}

impl Show for AgentCasView {
    fn text_output(&self) -> TextOutput {
        let rows = self.agent_cas.iter().zip(1..).map(|(ca, position)| {
            let state = if ca.withdrawn {
                "withdrawn"
            } else if position == self.agent_cas.len() {
                "signs"
            } else {
                "good"
            };
            let until = time(ca.not_after_ms);
            [ca.number.to_string(), ca.fingerprint.clone(), until, state.to_owned()]
        });

        let output = TextOutput::new()
            .table(["agent ca", "fingerprint", "valid until", "certificates"], rows);
        if self.configured_withdrawn {
            output.line("The CA of tls.agent_ca (0) is withdrawn.")
        } else {
            output
        }
    }
}
