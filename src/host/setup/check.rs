//! `holdfast setup check`: an end-to-end test that escrows one key as a device and discloses it as
//! the help desk.
//!
//! The test key is acknowledged like any other key, so it is never deleted. Every run therefore
//! stores the next key version of the same volume, under the device id [`DeviceId::SETUP_CHECK`],
//! which listings and reports omit.

use std::path::PathBuf;

use holdfast_cli::Context;
use holdfast_cli::pki::{CaKind, PassphraseArgs, Pki, Subject};
use holdfast_client::console::CommandResult;
use holdfast_client::console::{CliError, Exit, Show, TextOutput};
use holdfast_client::{ClientError, DisclosureRequest, NewEscrow};
use holdfast_core::clock::{Clock as _, SystemClock};
use holdfast_core::crypto::system_rng;
use holdfast_core::domain::{
    DeviceId, KeyVersion, ProtectorId, ProtectorKind, Reason, RecoveryKey, Text, User, VolumeId,
    VolumeKind,
};
use secrecy::ExposeSecret as _;
use serde::Serialize;
use uuid::Uuid;

use super::host;

/// Host name of the fictitious test device.
const DEVICE: &str = "holdfast-check";

/// The PKI that issues the test device's certificate.
#[derive(Debug, clap::Args)]
pub(crate) struct CheckArgs {
    /// PKI directory with the CAs
    #[arg(long, value_name = "DIR", default_value = "/etc/holdfast/pki")]
    pki: PathBuf,
    #[command(flatten)]
    passphrase: PassphraseArgs,
}

pub(super) async fn run(context: &Context, args: &CheckArgs) -> CommandResult {
    let address = host::address();
    host::load_saved_addresses();
    let connection = host::administrator_connection(&context.connection, &args.pki, address);
    let pki = Pki::open(&args.pki)?.unlock(&[CaKind::Agent], &mut args.passphrase.unlocker())?;

    let dir = tempfile::tempdir().map_err(|error| CliError::failed(error.to_string()))?;
    let device = DeviceId::SETUP_CHECK;
    // The certificate is valid for one day only.
    let identity = pki.issue(&Subject::Agent(device), 1, dir.path(), SystemClock.now())?;
    let mut agent = connection.clone();
    agent.cert = Some(identity.certificate);
    agent.key = Some(identity.private_key);

    let mut escrow = NewEscrow {
        device,
        volume: VolumeId::new(device.uuid()),
        volume_kind: VolumeKind::OperatingSystem,
        protector: ProtectorId::new(Uuid::new_v4()),
        expected_version: KeyVersion::NONE,
        host_name: Text::name("host_name", DEVICE)?,
        users: vec![User::new(DEVICE, "nobody")?],
    };
    let key = RecoveryKey::generate(ProtectorKind::Luks2RecoveryKey, &mut system_rng());
    let agent = agent.client()?;

    let receipt = match agent.escrow(&escrow, &key, None).await {
        // An earlier run has already stored a key. The refusal names the current version, so retry
        // with that version.
        Err(ClientError::Refused(refusal)) if refusal.current_version.is_some() => {
            escrow.expected_version = refusal.current_version.unwrap_or_default();
            agent.escrow(&escrow, &key, None).await?
        }
        result => result?,
    };
    context.printer.progress("escrowed: a majority of the servers has the key on disk");

    let request = DisclosureRequest {
        protector: escrow.protector,
        version: KeyVersion::NONE,
        reason: Reason::new("OTHER", "holdfast setup check")?,
        user: Some(User::new(DEVICE, "nobody")?),
        ticket: Text::default(),
        with_package: false,
        approval: None,
    };
    let disclosure = connection.client()?.disclose(&request).await?;
    if disclosure.recovery_key.expose_secret() != key.expose_secret() {
        return Err(CliError::failed("the disclosed key differs from the escrowed key"));
    }

    context
        .printer
        .print(&CheckView { device: device.to_string(), log_index: receipt.fields.index })?;
    Ok(Exit::Ok)
}

#[derive(Serialize)]
struct CheckView {
    device: String,
    log_index: u64,
}

impl Show for CheckView {
    fn text_output(&self) -> TextOutput {
        TextOutput::new().line(format!(
            "it works: a key was escrowed and disclosed again. The audit log records both, under \
             the name {DEVICE} ({}), which no list or report counts as a device",
            self.device
        ))
    }
}
