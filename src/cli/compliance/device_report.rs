//! `holdfast device report`: a compliance report from flags or a JSON file, sent with a device's
//! own certificate.

use std::path::PathBuf;

use holdfast_client::console::CommandResult;
use holdfast_client::console::{CliError, Exit, Show, TextOutput};
use holdfast_client::wire;
use holdfast_core::domain::{DeviceId, VolumeId};
use holdfast_core::fs::text;
use holdfast_proto::{mirror, v1};
use serde::{Deserialize, Serialize};

use crate::Context;
use crate::values::guid;

/// Maximum size of a compliance report file in bytes, which is the maximum size of a request.
const MAX_REPORT_BYTES: u64 = 1024 * 1024;

/// Arguments of `holdfast device report`.
#[derive(Debug, clap::Args)]
pub struct ReportArgs {
    /// Device id; must match the client certificate
    #[arg(
        long,
        value_name = "UUID",
        required_unless_present = "file",
        value_parser = guid::<DeviceId>
    )]
    device: Option<DeviceId>,
    /// Read the whole report from this JSON file instead of the flags
    #[arg(long, value_name = "FILE", conflicts_with_all = ["device", "volumes"])]
    file: Option<PathBuf>,
    /// Host name of the device
    #[arg(long, default_value = "")]
    host_name: String,
    /// Operating system of the device
    #[arg(long = "os", default_value = "")]
    operating_system: String,
    /// User of the device: name, domain\name or name@domain (repeatable)
    #[arg(long = "user")]
    users: Vec<String>,
    /// Id of a volume to report (repeatable)
    #[arg(long = "volume", value_name = "UUID", value_parser = guid::<VolumeId>)]
    volumes: Vec<VolumeId>,
    /// Report all volumes given with --volume as not encrypted
    #[arg(long)]
    not_encrypted: bool,
}

#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum FileKind {
    #[default]
    OperatingSystem,
    FixedData,
    RemovableData,
}

#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum FileEncryption {
    NotEncrypted,
    Encrypting,
    #[default]
    Encrypted,
    Decrypting,
    Unknown,
}

/// A compliance report as read from the JSON file of `holdfast device report --file`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct FileReport {
    device_id: DeviceId,
    #[serde(default)]
    host_name: String,
    #[serde(default)]
    operating_system: String,
    #[serde(default)]
    manufacturer: String,
    #[serde(default)]
    model: String,
    #[serde(default)]
    serial_number: String,
    #[serde(default)]
    users: Vec<String>,
    #[serde(default)]
    volumes: Vec<FileVolume>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct FileVolume {
    volume_id: VolumeId,
    #[serde(default)]
    volume_kind: FileKind,
    #[serde(default)]
    mount_point: String,
    #[serde(default)]
    encryption_state: FileEncryption,
    #[serde(default)]
    protection_on: bool,
    #[serde(default)]
    cipher: String,
}

impl From<FileVolume> for v1::VolumeCompliance {
    fn from(volume: FileVolume) -> Self {
        let kind = mirror!(volume.volume_kind, FileKind => v1::VolumeKind);
        let encryption = mirror!(volume.encryption_state, FileEncryption => v1::EncryptionState);

        Self {
            volume_id: volume.volume_id.to_string(),
            volume_kind: kind.into(),
            mount_point: volume.mount_point,
            encryption_state: encryption.into(),
            protection_on: volume.protection_on,
            cipher: volume.cipher,
            // The remaining fields stay empty: the file's author has not unlocked or inspected any
            // volume.
            ..Default::default()
        }
    }
}

/// Output of `holdfast device report`: the report's log index and the volumes whose keys must be
/// rotated.
#[derive(Debug, Serialize)]
struct ReportedView {
    rotation_due_volume_ids: Vec<String>,
    index: u64,
}

impl Show for ReportedView {
    fn text_output(&self) -> TextOutput {
        let rotations = self
            .rotation_due_volume_ids
            .iter()
            .map(|volume| format!("rotate the key of volume {volume}"));
        TextOutput::new()
            .line(format!("the report is stored at log index {}", self.index))
            .lines(rotations)
    }
}

pub(crate) async fn run(context: &Context, args: ReportArgs) -> CommandResult {
    let report = build_request(args)?;
    let answer = context.connection.client()?.report_compliance(report).await?;

    context.printer.print(&ReportedView {
        rotation_due_volume_ids: answer.rotation_due_volume_ids,
        index: answer.position.map_or(0, |position| position.index),
    })?;
    Ok(Exit::Ok)
}

fn build_request(args: ReportArgs) -> Result<v1::ReportComplianceRequest, CliError> {
    let report = match args.file {
        Some(path) => {
            let text = text::read(&path, MAX_REPORT_BYTES)
                .map_err(|error| CliError::usage(format!("{}: {error}", path.display())))?;
            serde_json::from_str::<FileReport>(&text)
                .map_err(|error| CliError::usage(format!("{}: {error}", path.display())))?
        }
        None => {
            let encryption = if args.not_encrypted {
                FileEncryption::NotEncrypted
            } else {
                FileEncryption::Encrypted
            };
            let volumes = args
                .volumes
                .into_iter()
                .map(|volume_id| FileVolume {
                    volume_id,
                    volume_kind: FileKind::OperatingSystem,
                    mount_point: String::new(),
                    encryption_state: encryption,
                    protection_on: !args.not_encrypted,
                    cipher: String::new(),
                })
                .collect();

            FileReport {
                device_id: args.device.ok_or_else(|| CliError::usage("give --device or --file"))?,
                host_name: args.host_name,
                operating_system: args.operating_system,
                manufacturer: String::new(),
                model: String::new(),
                serial_number: String::new(),
                users: args.users,
                volumes,
            }
        }
    };

    let users = report
        .users
        .iter()
        .map(|user| user.parse().map(|user| wire::user(&user)))
        .collect::<Result<_, _>>()?;
    Ok(v1::ReportComplianceRequest {
        request_id: String::new(),
        device_id: report.device_id.to_string(),
        host_name: report.host_name,
        operating_system: report.operating_system,
        manufacturer: report.manufacturer,
        agent_version: String::new(),
        model: report.model,
        serial_number: report.serial_number,
        users,
        volumes: report.volumes.into_iter().map(Into::into).collect(),
        ..Default::default()
    })
}
