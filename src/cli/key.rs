//! `holdfast key`: finding and disclosing recovery keys.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr as _;

use holdfast_client::console::CommandResult;
use holdfast_client::console::{CliError, Exit, Show, TextOutput, dash, time};
use holdfast_client::views::{FoundView, KeyView, key_version};
use holdfast_client::{
    ApprovalRequest, Client, ClientError, Disclosure, DisclosureRequest, KeyQuery, wire,
};
use holdfast_core::domain::{
    ApprovalId, KeyIdPrefix, KeyVersion, ProtectorId, Reason, Text, VolumeId,
};
use secrecy::ExposeSecret as _;
use serde::Serialize;

use crate::Context;
use crate::escrow::{self, EscrowArgs};
use crate::named::{self, NamedDevice};
use crate::secret_file::SecretFile;
use crate::values::{guid, strip_braces};

/// Subcommands of `holdfast key`.
#[derive(Debug, clap::Subcommand)]
pub enum KeyCommand {
    /// Find recovery keys by key id, device or volume
    ///
    /// The first 8 digits of the key id, which the locked device shows, are enough. The search is
    /// audited.
    ///
    /// Example: `holdfast key find 1854c11f`
    Find(FindArgs),
    /// List all current and past keys of a device, without their secrets
    ///
    /// Example: `holdfast key history --device laptop-0042`
    History(HistoryArgs),
    /// Disclose a recovery key
    ///
    /// The audit record is written before the key is shown.
    ///
    /// Example: `holdfast key disclose 1854c11f-6b44-08b0-91db-121a2fbf9ac0 --reason LOST_PIN
    /// --user alice@corp.example`
    Disclose(DiscloseArgs),
    /// Encrypt a recovery key and escrow it
    ///
    /// Run this with the device's certificate, as its agent does, or as an operator who imports the
    /// key for the device.
    ///
    /// Example: `holdfast key escrow --device 4812e034-2a5d-4c1b-8f0e-63d17ab295c4 --volume
    /// 0b9f9d8e-5d0b-4a0e-9d57-6c1f0c6f3a10 --protector 1854c11f-6b44-08b0-91db-121a2fbf9ac0
    /// --key-file recovery-key.txt`
    Escrow(EscrowArgs),
    /// List the reason codes for a disclosure
    Reasons,
}

/// Arguments of `holdfast key find`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("query").required(true).args(["id", "device"]))]
pub struct FindArgs {
    /// Key id (the first 8 digits or all 32), or the device's host name
    id: Option<String>,
    /// Find all keys of this device (id or host name)
    #[arg(long, value_name = "DEVICE", value_parser = named::device)]
    device: Option<NamedDevice>,
    /// Find only the keys of this volume of the device
    #[arg(long, value_name = "UUID", value_parser = guid::<VolumeId>, requires = "device")]
    volume: Option<VolumeId>,
}

/// Arguments of `holdfast key history`.
#[derive(Debug, clap::Args)]
pub struct HistoryArgs {
    /// Device id or host name
    #[arg(long, value_name = "DEVICE", value_parser = named::device)]
    device: NamedDevice,
    /// List only the keys of this volume of the device
    #[arg(long, value_name = "UUID", value_parser = guid::<VolumeId>)]
    volume: Option<VolumeId>,
}

/// The key, user and reason of a disclosure or an approval request.
#[derive(Debug, clap::Args)]
pub struct KeyRequestArgs {
    /// Full key id (32 digits), as shown by `holdfast key find`
    #[arg(value_parser = key_id)]
    id: ProtectorId,
    /// Key version, or "imported" (default: the newest)
    #[arg(long, default_value = "0", value_parser = version)]
    key_version: KeyVersion,
    /// Reason code, as listed by `holdfast key reasons`
    #[arg(long, default_value = "")]
    reason: String,
    /// Free-text reason; required without a reason code or with OTHER
    #[arg(long, default_value = "")]
    reason_text: String,
    /// User who needs the key: name, domain\name or name@domain
    #[arg(long)]
    user: Option<String>,
    /// Ticket number in your ticketing system
    #[arg(long, default_value = "")]
    ticket: String,
}

impl KeyRequestArgs {
    /// Validates the arguments and converts them to an approval request, whose fields a disclosure
    /// also uses.
    pub(crate) fn request(self) -> Result<ApprovalRequest, CliError> {
        Ok(ApprovalRequest {
            protector: self.id,
            version: self.key_version,
            reason: Reason::new(&self.reason, self.reason_text)?,
            user: self.user.as_deref().map(wire::parse_user).transpose()?,
            ticket: Text::name("ticket", self.ticket)?,
        })
    }
}

/// Parses a key version as shown in listings: a number, or `imported`.
fn version(text: &str) -> Result<KeyVersion, String> {
    match text {
        "imported" => Ok(KeyVersion::IMPORTED),
        number => number
            .parse()
            .map(KeyVersion::new)
            .map_err(|_| "it must be a number or \"imported\"".to_owned()),
    }
}

/// Parses a full key id. If only the eight digits that a user reads out are given, the error
/// explains how to find the rest.
fn key_id(text: &str) -> Result<ProtectorId, String> {
    guid::<ProtectorId>(text).map_err(|error| match KeyIdPrefix::from_str(text) {
        Ok(prefix) => format!("{error}; `holdfast key find {prefix}` shows the rest of it"),
        Err(_) => error.to_string(),
    })
}

/// Arguments of `holdfast key disclose`.
#[derive(Debug, clap::Args)]
pub struct DiscloseArgs {
    #[command(flatten)]
    wanted: KeyRequestArgs,
    /// Number of the approval to use; an approval can be used once
    #[arg(long, value_name = "N")]
    approval: Option<ApprovalId>,
    /// Write the key package, if any, to this file (mode 0600; must not exist)
    #[arg(long, value_name = "FILE")]
    package_out: Option<PathBuf>,
}

pub async fn run(context: &Context, command: KeyCommand) -> CommandResult {
    let client = context.connection.client()?;
    match command {
        KeyCommand::Find(args) => find(context, &client, &args).await,
        KeyCommand::History(args) => history(context, &client, &args).await,
        KeyCommand::Disclose(args) => disclose(context, &client, args).await,
        KeyCommand::Escrow(args) => escrow::run(context, &client, args).await,
        KeyCommand::Reasons => {
            let reasons = client.reasons().await?.into_iter().map(|reason| ReasonView {
                code: reason.code,
                title: reason.title,
                text_required: reason.text_required,
            });
            context.printer.print(&ReasonsView { reasons: reasons.collect() })?;
            Ok(Exit::Ok)
        }
    }
}

/// The parsed argument of `holdfast key find`: a key id or its prefix, or a device.
#[derive(Debug)]
enum SearchTerm {
    Key(KeyQuery),
    Device(NamedDevice),
}

/// Parses the argument of `holdfast key find` as a key id, a key id prefix or a host name.
/// Hexadecimal digits are always treated as a key id, so that a mistyped id is not searched for as
/// a host name.
fn wanted(text: &str) -> Result<SearchTerm, CliError> {
    let id = strip_braces(text);
    if let Ok(prefix) = id.parse::<KeyIdPrefix>() {
        return Ok(SearchTerm::Key(KeyQuery::Prefix(prefix)));
    }
    if let Ok(protector) = id.parse::<ProtectorId>() {
        return Ok(SearchTerm::Key(KeyQuery::Protector(protector)));
    }
    let digits = id.chars().filter(|c| *c != '-').count();
    if id.chars().all(|c| c.is_ascii_hexdigit() || c == '-') {
        return Err(CliError::usage(format!(
            "a key id has 8 or 32 digits, not {digits}; the keys of a device with such a name are found by --device"
        )));
    }
    named::device(text).map(SearchTerm::Device).map_err(CliError::usage)
}

async fn find(context: &Context, client: &Client, args: &FindArgs) -> CommandResult {
    // A 32-digit id could be a key id or a device id, so the hint depends on the query.
    let mut hint = "no key matches; check the digits";
    let query = match (args.id.as_deref().map(wanted).transpose()?, &args.device) {
        (Some(SearchTerm::Key(query)), _) => {
            if matches!(query, KeyQuery::Protector(_)) {
                hint = "no key has that id; the keys of a device are found by --device";
            }
            query
        }
        (Some(SearchTerm::Device(device)), _) => KeyQuery::Device(device.id(client).await?),
        (None, Some(device)) => {
            let device = device.id(client).await?;
            args.volume.map_or(KeyQuery::Device(device), |volume| KeyQuery::Volume(device, volume))
        }
        (None, None) => return Err(CliError::usage("give a key id or --device")),
    };
    let is_by_id = matches!(query, KeyQuery::Prefix(_) | KeyQuery::Protector(_));
    let found = client.find_keys(query).await?;
    let keys: Vec<_> = found.keys.into_iter().map(KeyView::from).collect();
    let view = FoundView {
        // A search by device already includes the newest keys.
        newest: if is_by_id { newest(client, &keys).await? } else { BTreeMap::new() },
        keys,
        truncated: found.truncated,
        audit_sequence: found.audit.map_or(0, |audit| audit.sequence),
        sound_alike: found.sound_alike,
    };
    context.printer.print(&view)?;
    if !view.sound_alike.is_empty() {
        let others = view.sound_alike.join(", ");
        let what = format!("no key matches; if the id was misheard, try {others}");
        return Err(CliError::new(Exit::NotFound, what));
    }
    if view.keys.is_empty() {
        return Err(CliError::new(Exit::NotFound, hint));
    }
    Ok(Exit::Ok)
}

/// Maps the id of each superseded key to the id of the newest key of its volume.
async fn newest(
    client: &Client,
    keys: &[KeyView],
) -> Result<BTreeMap<String, String>, ClientError> {
    let mut all = BTreeMap::new();
    for key in keys.iter().filter(|key| key.is_older()) {
        let (Ok(device), Ok(volume)) = (key.device_id.parse(), key.volume_id.parse()) else {
            return Err(ClientError::BadResponse("a key's device or volume has no id".to_owned()));
        };
        let newest = KeyView::newest(client.key_history(device, Some(volume)).await?);
        let other = newest.filter(|newest| newest.protector_id != key.protector_id);
        all.extend(other.map(|newest| (key.protector_id.clone(), newest.protector_id)));
    }
    Ok(all)
}

async fn history(context: &Context, client: &Client, args: &HistoryArgs) -> CommandResult {
    let device = args.device.id(client).await?;
    let keys = client.key_history(device, args.volume).await?.into_iter();
    let view = HistoryView { keys: keys.map(KeyView::from).collect() };
    context.printer.print(&view)?;
    if view.keys.is_empty() {
        let what = "no key of this device was ever escrowed: check its id, and the volume's";
        return Err(CliError::new(Exit::NotFound, what));
    }
    Ok(Exit::Ok)
}

async fn disclose(context: &Context, client: &Client, args: DiscloseArgs) -> CommandResult {
    let ApprovalRequest { protector, version, reason, user, ticket } = args.wanted.request()?;
    let wanted = DisclosureRequest {
        protector,
        version,
        reason,
        user,
        ticket,
        with_package: args.package_out.is_some(),
        approval: args.approval,
    };
    // Create the file before the call, so that a file error does not waste a disclosure.
    let file = args.package_out.as_deref().map(SecretFile::create).transpose()?;
    let disclosure = match client.disclose(&wanted).await {
        Ok(disclosure) => disclosure,
        Err(error) => {
            if let Some(left) = file.and_then(SecretFile::discard) {
                context.printer.progress(left);
            }
            return Err(error.into());
        }
    };
    // Print the key even if the package cannot be written, because the disclosure has been
    // recorded.
    let package = match (file, &disclosure.package) {
        (Some(file), Some(package)) => file.write(package).map(Some),
        (Some(file), None) => {
            Ok(file.discard().or(Some("no key package was escrowed with this key".to_owned())))
        }
        (None, _) => Ok(None),
    };
    if disclosure.malformed {
        context.printer.progress(
            "warning: this is not a well-formed key; the device's agent escrowed something else",
        );
    }
    if disclosure.key.device_denied {
        context.printer.progress(format!("warning: {}", holdfast_client::views::DENIED));
    }
    context.printer.print(&DisclosureView::from(&disclosure))?;
    if let Some(message) = package? {
        context.printer.progress(message);
    }
    Ok(Exit::Ok)
}

/// Output of `holdfast key history`.
#[derive(Serialize)]
struct HistoryView {
    keys: Vec<KeyView>,
}

impl Show for HistoryView {
    fn text_output(&self) -> TextOutput {
        let rows = self.keys.iter().map(|key| {
            [
                key.volume_id.clone(),
                key_version(key.version),
                key.protector_id.clone(),
                key.state.to_owned(),
                time(key.escrowed_at_ms),
                time(key.disclosed_at_ms),
            ]
        });
        TextOutput::new()
            .table(["volume", "version", "key id", "state", "escrowed", "disclosed"], rows)
    }
}

/// Output of `holdfast key disclose`, with the plaintext recovery key. It exists only to be printed
/// once to the requester.
#[derive(Serialize)]
struct DisclosureView<'a> {
    recovery_key: &'a str,
    key: KeyView,
    audit_sequence: u64,
    malformed: bool,
    repeated: bool,
}

impl<'a> From<&'a Disclosure> for DisclosureView<'a> {
    fn from(disclosure: &'a Disclosure) -> Self {
        Self {
            recovery_key: disclosure.recovery_key.expose_secret(),
            key: disclosure.key.clone().into(),
            audit_sequence: disclosure.audit.sequence,
            malformed: disclosure.malformed,
            repeated: disclosure.repeated,
        }
    }
}

impl Show for DisclosureView<'_> {
    fn text_output(&self) -> TextOutput {
        let sheet = TextOutput::new().line(self.recovery_key).line("").key_values([
            ("key id", self.key.protector_id.clone()),
            ("version", key_version(self.key.version)),
            ("state", self.key.state.to_owned()),
            ("host", dash(&self.key.host_name)),
            ("imported by", dash(&self.key.imported_by)),
            ("audit record", self.audit_sequence.to_string()),
        ]);
        if self.key.stays_valid() {
            return sheet.line("no agent replaces this key: it unlocks the volume until it is replaced manually on the device");
        }
        sheet
    }
}

#[derive(Serialize)]
struct ReasonsView {
    reasons: Vec<ReasonView>,
}

#[derive(Serialize)]
struct ReasonView {
    code: String,
    title: String,
    text_required: bool,
}

impl Show for ReasonsView {
    fn text_output(&self) -> TextOutput {
        let rows = self.reasons.iter().map(|reason| {
            let needs = if reason.text_required { "with --reason-text" } else { "" };
            [reason.code.clone(), reason.title.clone(), needs.to_owned()]
        });
        TextOutput::new().table(["code", "reason", ""], rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_term_is_a_key_id_or_a_host_name() {
        let id = "{1854C11F-6B44-08B0-91DB-121A2FBF9AC0}";
        assert!(matches!(wanted("1854C11F"), Ok(SearchTerm::Key(KeyQuery::Prefix(_)))));
        assert!(matches!(wanted(id), Ok(SearchTerm::Key(KeyQuery::Protector(_)))));
        assert!(matches!(wanted("PC-123"), Ok(SearchTerm::Device(NamedDevice::HostName(_)))));
        for mistyped in ["1854C1", "1854C11F-6B44"] {
            let error = wanted(mistyped).unwrap_err();
            assert_eq!(error.exit(), Exit::Usage);
            assert!(error.to_string().contains("8 or 32 digits"), "{error}");
        }
    }
}
