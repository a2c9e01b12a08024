//! `holdfast operator renew-signer`: the next certificate of the escrow signer.

use std::path::PathBuf;

use holdfast_client::ErrorKind;
use holdfast_client::console::{CliError, Done};
use holdfast_client::console::{Exit, time};
use holdfast_client::views::ChangedView;
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::crypto::{CertificateError, escrow_signer_uri, not_after};

use crate::Context;
use crate::pki::{Pki, PkiError};

/// Who issues the certificate.
#[derive(Debug, clap::Args)]
pub struct RenewSignerArgs {
    /// Directory that `holdfast pki init` made, with the node CA that issues it. The servers have to trust that CA already
    #[arg(long, value_name = "DIR")]
    pki: PathBuf,
}

pub(super) async fn renew(context: &Context, args: &RenewSignerArgs) -> Done {
    let pki = Pki::open(&args.pki)?;
    let client = context.connection.client()?;
    let signer = client.escrow_signer().await.map_err(|error| {
        let forged = error.kind() == ErrorKind::Integrity;
        let mut error = CliError::from(error);
        if forged {
            let advice = "--cacert has to hold the CA that issued the signer's current certificate, beside the new one";
            error.add(advice.to_owned());
        }
        error
    })?;
    // Nothing is signed for a name that is not the one of this PKI.
    let own = escrow_signer_uri(pki.cluster());
    if signer.uri != own {
        return Err(CliError::usage(format!(
            "--pki: the escrow signer of {} is {own}, and that of the servers is {}",
            args.pki.display(),
            signer.uri
        )));
    }
    let chain = pki.renew_signer(&signer.public_key, SystemClock.now())?;
    let until = chain.first().ok_or(CertificateError::Missing).and_then(|der| not_after(der));
    let until = time(until.map_err(PkiError::from)?.as_millis());
    let changed = client.renew_escrow_signer(chain).await?;
    let what = format!("the escrow signer has a certificate until {until}");
    context.printer.print(&ChangedView { what, changed })?;
    Ok(Exit::Ok)
}
