//! `holdfast device enrol` and `holdfast cert renew-device`: obtain a device's certificate without
//! the agent.

use std::path::{Path, PathBuf};

use holdfast_client::console::CommandResult;
use holdfast_client::console::{CliError, Exit, Show, TextOutput, time};
use holdfast_client::setup_file::SetupFile;
use holdfast_client::{Client, ClientError, ErrorReason, NewCertificate};
use holdfast_core::crypto::{DeviceKey, Leaf, certificate_pem};
use holdfast_core::domain::{Actor, DeviceId, Fingerprint};
use holdfast_core::tls::Identity;
use serde::Serialize;

use crate::Context;
use crate::out_file::{OutFile, refuse_existing};
use crate::pki::{create_private_dir, read_private, write_private};
use crate::values::guid;

/// Arguments of `holdfast device enrol`.
#[derive(Debug, clap::Args)]
pub struct EnrolArgs {
    /// Set-up file with the enrolment token, from `holdfast token create`
    #[arg(long, value_name = "FILE")]
    token_file: PathBuf,
    /// Id of this device
    #[arg(long, value_name = "UUID", value_parser = guid::<DeviceId>)]
    device: DeviceId,
    /// Output directory for the certificate and its private key
    ///
    /// The private key is generated locally and never sent.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
}

pub(super) async fn run(context: &Context, args: &EnrolArgs) -> CommandResult {
    let token = SetupFile::read_private(&args.token_file)?.token;
    let client = Client::open(context.connection.anonymous_options()?)?;
    let target = CertificateTarget::prepare(&args.out, args.device)?;
    let got =
        client.enrol(&token, args.device, None, &target.key).await.map_err(with_retry_hint)?;
    finish(context, target, args.device, got)
}

pub(crate) async fn renew(context: &Context, out: &Path) -> CommandResult {
    let options = context.connection.options()?;
    let files = options.identity.clone();
    let files = files.ok_or_else(|| CliError::usage("give --cert and --key"))?;
    let identity = Identity::load(&files.cert, &files.key)
        .map_err(|error| CliError::usage(holdfast_client::with_causes(&error)))?;
    let device = device_of(identity.leaf())?;
    let old = identity.chain().first().map(|der| Fingerprint::of(der));
    let old = old.ok_or_else(|| CliError::usage("--cert holds no certificate"))?;
    let client = Client::open(options)?;
    let target = CertificateTarget::prepare(out, device)?;
    let got = client.renew_certificate(device, old, &target.key).await.map_err(with_retry_hint);
    let got = got.map_err(|mut error| {
        if error.has_reason(ErrorReason::RenewalTooEarly) {
            error.add_advice(format!(
                "from {} on",
                time(identity.leaf().renewable_from().as_millis())
            ));
        }
        error
    })?;
    finish(context, target, device, got)
}

/// Adds a retry hint to the error of an enrolment or renewal whose outcome is unknown. A retry is
/// safe, because it uses the saved private key.
fn with_retry_hint(error: ClientError) -> CliError {
    let unknown = matches!(error, ClientError::Unreachable { outcome_unknown: true, .. });
    let mut error = CliError::from(error);
    if unknown {
        let what =
            "or just run the same command again: with the same key it gets the same certificate";
        error.add_advice(what.to_owned());
    }
    error
}

fn device_of(leaf: &Leaf) -> Result<DeviceId, CliError> {
    match Actor::parse_spiffe_uri(&leaf.uri) {
        Ok((_, Actor::Agent(device))) => Ok(device),
        _ => Err(CliError::usage(format!("--cert is not a device's: {}", leaf.uri))),
    }
}

/// The key pair for a requested device certificate, and the paths where the certificate and private
/// key are saved.
struct CertificateTarget {
    certificate: PathBuf,
    private_key: PathBuf,
    key: DeviceKey,
}

impl CertificateTarget {
    /// Generates and saves the device's private key, or loads the key of an interrupted attempt,
    /// for which the cluster returns the same certificate again. The certificate file must not
    /// exist yet.
    fn prepare(out: &Path, device: DeviceId) -> Result<Self, CliError> {
        create_private_dir(out)?;
        let certificate = out.join(format!("agent-{device}.pem"));
        let private_key = out.join(format!("agent-{device}.key"));
        refuse_existing(&certificate)?;
        let key = if private_key.exists() {
            let pem = read_private(&private_key)?;
            DeviceKey::from_pem(pem.as_bytes())
                .map_err(|error| CliError::usage(format!("{}: {error}", private_key.display())))?
        } else {
            let key = DeviceKey::generate().map_err(|error| CliError::failed(error.to_string()))?;
            write_private(&private_key, key.expose_pem().as_bytes())?;
            key
        };
        Ok(Self { certificate, private_key, key })
    }
}

fn finish(
    context: &Context,
    target: CertificateTarget,
    device: DeviceId,
    got: NewCertificate,
) -> CommandResult {
    let Some(first) = got.chain.first() else {
        return Err(CliError::failed("the answer holds no certificate"));
    };
    let file = OutFile::create(&target.certificate)?;
    file.write(certificate_pem(first).as_bytes())?;
    context.printer.print(&EnrolledView {
        device,
        certificate: target.certificate,
        private_key: target.private_key,
        fingerprint: Fingerprint::of(first).to_string(),
        not_after_ms: got.not_after_ms,
        again: got.re_enrolled,
    })?;
    Ok(Exit::Ok)
}

/// Output of an enrolment or a renewal: the files, fingerprint and expiry of the new device
/// certificate.
#[derive(Debug, Serialize)]
struct EnrolledView {
    device: DeviceId,
    certificate: PathBuf,
    private_key: PathBuf,
    fingerprint: String,
    not_after_ms: u64,
    /// Whether the device had enrolled before.
    again: bool,
}

impl Show for EnrolledView {
    fn text_output(&self) -> TextOutput {
        let output = TextOutput::new().key_values([
            ("device", self.device.to_string()),
            ("certificate", self.certificate.display().to_string()),
            ("private key", self.private_key.display().to_string()),
            ("fingerprint", self.fingerprint.clone()),
            ("valid until", time(self.not_after_ms)),
        ]);
        if self.again {
            output.line("This device had enrolled before; that is recorded.")
        } else {
            output
        }
    }
}
