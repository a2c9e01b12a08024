//! `holdfast escrow-key`: manages the key to which devices encrypt their recovery keys.

mod rotate;
mod signer;

use holdfast_client::console::CommandResult;

use crate::Context;

pub(crate) use rotate::suite_name;

/// Subcommands of `holdfast escrow-key`.
#[derive(Debug, clap::Subcommand)]
pub enum EscrowKeyCommand {
    /// Rotate the escrow key by creating a new epoch
    ///
    /// From then on, devices encrypt their keys to the new epoch. Stored keys are not changed.
    Rotate(rotate::RotateArgs),
    /// Renew the certificate of the escrow signer from the node CA
    ///
    /// The escrow signer certifies the escrow key. Renew its certificate before it expires or its
    /// CA is replaced.
    RenewSigner(signer::RenewSignerArgs),
    /// Re-encrypt stored keys to the newest epoch
    ///
    /// The servers stay available. The command can be run again after an interruption. The exit
    /// code is 7 if some keys cannot be decrypted.
    Reseal,
}

/// Runs a subcommand of `holdfast escrow-key`.
pub fn run(context: &Context, command: EscrowKeyCommand) -> crate::CommandFuture<'_> {
    Box::pin(execute(context, command))
}

async fn execute(context: &Context, command: EscrowKeyCommand) -> CommandResult {
    match command {
        EscrowKeyCommand::Rotate(args) => rotate::rotate(context, &args).await,
        EscrowKeyCommand::RenewSigner(args) => signer::renew(context, &args).await,
        EscrowKeyCommand::Reseal => rotate::reseal(context).await,
    }
}
