//! `holdfast escrow-key renew-signer`: renews the certificate of the escrow signer.

use std::path::PathBuf;

use holdfast_client::ErrorKind;
use holdfast_client::console::{CliError, CommandResult};
use holdfast_client::console::{Exit, time};
use holdfast_client::views::ChangedView;
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::crypto::{CertificateError, escrow_signer_uri, not_after};

use crate::Context;
use crate::pki::{CaKind, PassphraseArgs, Pki, PkiError};

/// Arguments of `holdfast escrow-key renew-signer`.
#[derive(Debug, clap::Args)]
pub struct RenewSignerArgs {
    /// PKI directory with the node CA that issues the certificate
    ///
    /// The directory is created by `holdfast cert init-pki`. The servers must already trust this
    /// CA.
    #[arg(long, value_name = "DIR")]
    pki: PathBuf,
    #[command(flatten)]
    passphrase: PassphraseArgs,
}

pub(super) async fn renew(context: &Context, args: &RenewSignerArgs) -> CommandResult {
    let pki = Pki::open(&args.pki)?.unlock(&[CaKind::Node], &mut args.passphrase.unlocker())?;

    let client = context.connection.client()?;
    let signer = client.escrow_signer().await.map_err(|error| {
        let is_forged = error.kind() == ErrorKind::Integrity;
        let mut error = CliError::from(error);
        if is_forged {
            let advice = "--cacert has to hold the CA that issued the signer's current \
                 certificate, beside the new one";
            error.add_advice(advice.to_owned());
        }
        error
    })?;

    // Sign only for the escrow signer identity of this PKI's cluster.
    let expected_uri = escrow_signer_uri(pki.cluster());
    if signer.uri != expected_uri {
        return Err(CliError::usage(format!(
            "--pki: the escrow signer of {} is {expected_uri}, and that of the servers is {}",
            args.pki.display(),
            signer.uri
        )));
    }

    let chain = pki.renew_signer(&signer.public_key, SystemClock.now())?;
    let expiry = chain
        .first()
        .ok_or(CertificateError::Missing)
        .and_then(|der| not_after(der))
        .map_err(PkiError::from)?;
    let until = time(expiry.as_millis());

    let changed = client.renew_escrow_signer(chain).await?;
    let description = format!("the escrow signer has a certificate until {until}");
    context.printer.print(&ChangedView { what: description, changed })?;
    Ok(Exit::Ok)
}
