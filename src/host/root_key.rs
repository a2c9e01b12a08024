//! `holdfast root-key`: adds the commands that protect the root key on the host of a server.

use holdfast_cli::Context;
use holdfast_cli::keyring::root_key;
use holdfast_client::console::CommandResult;

use crate::custody::pkcs11::{self, TokenArgs};
use crate::setup::{ProtectArgs, protect};

/// Subcommands of `holdfast root-key`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum RootKeyCommand {
    #[command(flatten)]
    Cluster(root_key::RootKeyCommand),
    /// Verify the offline copy of the root key, and encrypt the key with this host's TPM
    ///
    /// The server is restarted with the key as a systemd credential, and /etc/holdfast/root.key is
    /// destroyed. Run it as root, on one host at a time. Run it again after a rekey, or after the
    /// TPM was cleared or replaced.
    ///
    /// Example: `holdfast root-key protect --copy /media/safe/root.key`
    Protect(ProtectArgs),
    /// Encrypt the root key to an RSA key in a PKCS #11 token
    ///
    /// The root key is read from standard input. Run it as the user of the server.
    ///
    /// Example: `holdfast root-key wrap --module /usr/lib/hsm.so --token-label holdfast --key-label
    /// keys1`
    Wrap(TokenArgs),
    /// Decrypt the root key with a PKCS #11 token, for auto_unseal_command
    ///
    /// The root key is written to standard output. After the token has refused a PIN, no login is
    /// attempted until you remove the file that the error names.
    Unwrap(TokenArgs),
}

pub(crate) async fn run(context: &Context, command: RootKeyCommand) -> CommandResult {
    let printer = context.printer;
    match command {
        RootKeyCommand::Cluster(command) => root_key::run(context, command).await,
        RootKeyCommand::Protect(args) => protect(&args, printer).await,
        RootKeyCommand::Wrap(args) => pkcs11::wrap(&args, printer),
        RootKeyCommand::Unwrap(args) => pkcs11::unwrap(&args, printer),
    }
}
