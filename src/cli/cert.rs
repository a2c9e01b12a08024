//! `holdfast cert`: the deny-list of identities and certificates.

use std::path::PathBuf;

use holdfast_client::Client;
use holdfast_client::console::Exit;
use holdfast_client::console::{CliError, Done};
use holdfast_client::views::{ChangedView, DenialsView};
use holdfast_core::crypto::read_pem_chain;
use holdfast_core::domain::{DenialSubject, Fingerprint};

use crate::named::{self, NamedSubject};
use crate::{Context, known};

/// What to do with the deny-list.
#[derive(Debug, clap::Subcommand)]
pub enum CertCommand {
    /// Deny an identity or a certificate: within a second it is refused everywhere
    Deny {
        #[command(flatten)]
        subject: SubjectArgs,
        /// Why; it is listed and audited
        #[arg(long)]
        reason: String,
    },
    /// Allow an identity or a certificate again
    Allow {
        #[command(flatten)]
        subject: SubjectArgs,
    },
    /// List what is denied
    List,
}

/// Whom or what.
#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub struct SubjectArgs {
    /// All certificates of agent/DEVICE (its id or host name), operator/NAME or node/ID, or that agent-ca/NUMBER signed; all tokens of oidc/ISSUER#SUBJECT; or one certificate: sha256:FINGERPRINT
    #[arg(value_parser = named::subject)]
    subject: Option<NamedSubject>,
    /// The certificate in this PEM file; the first one if there are several, as in a chain
    #[arg(long)]
    file: Option<PathBuf>,
}

impl SubjectArgs {
    async fn subject(self, client: &Client) -> Result<DenialSubject, CliError> {
        match (self.subject, self.file) {
            (Some(subject), _) => subject.resolve(client).await,
            (None, Some(path)) => {
                let chain =
                    read_pem_chain(&path).map_err(|error| CliError::usage(error.to_string()))?;
                let first = chain.first().ok_or_else(|| CliError::usage("--file holds none"))?;
                Ok(DenialSubject::Certificate(Fingerprint::of(first)))
            }
            (None, None) => Err(CliError::usage("name an identity, a fingerprint or a file")),
        }
    }
}

pub async fn run(context: &Context, command: CertCommand) -> Done {
    match command {
        CertCommand::Deny { subject, reason } => {
            let client = context.connection.client()?;
            let subject = subject.subject(&client).await?;
            let changed = client.deny(&subject, &reason).await?;
            let what = format!("{subject} is denied");
            let unknown = known::unknown_subject(&client, &subject).await;
            known::print(context, ChangedView { what, changed }, unknown)?;
        }
        CertCommand::Allow { subject } => {
            let client = context.connection.client()?;
            let subject = subject.subject(&client).await?;
            let changed = client.allow(&subject).await?;
            let what = format!("{subject} is not denied");
            context.printer.print(&ChangedView { what, changed })?;
        }
        CertCommand::List => {
            let denials = context.connection.client()?.denials().await?;
            context.printer.print(&DenialsView::from(denials))?;
        }
    }
    Ok(Exit::Ok)
}
