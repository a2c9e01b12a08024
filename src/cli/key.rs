//! `holdfast key`: finding and disclosing recovery keys.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr as _;

use holdfast_client::console::Done;
use holdfast_client::console::{CliError, Exit, Sheet, Show, dash, time};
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
use crate::values::{bare, guid};

/// What to do with recovery keys.
#[derive(Debug, clap::Subcommand)]
pub enum KeyCommand {
    /// Find keys by the digits that the locked machine shows, by volume or by device; the search is audited
    Find(FindArgs),
    /// List all keys that a device ever had, without their secrets
    History(HistoryArgs),
    /// Disclose one key; the audit record is written first
    Disclose(DiscloseArgs),
    /// Seal a recovery key and escrow it, as the device's agent does, or as an operator who imports it for the device
    Escrow(EscrowArgs),
    /// List the reason codes for a disclosure
    Reasons,
}

/// What to search for.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("query").required(true).args(["id", "device"]))]
pub struct FindArgs {
    /// First 8 digits of the key id, or all 32, or the host name of the device
    id: Option<String>,
    /// All keys of this device: its id or host name
    #[arg(long, value_name = "DEVICE", value_parser = named::device)]
    device: Option<NamedDevice>,
    /// Only keys of this volume of the device
    #[arg(long, value_name = "UUID", value_parser = guid::<VolumeId>, requires = "device")]
    volume: Option<VolumeId>,
}

/// Whose keys to list.
#[derive(Debug, clap::Args)]
pub struct HistoryArgs {
    /// The device: its id or host name
    #[arg(long, value_name = "DEVICE", value_parser = named::device)]
    device: NamedDevice,
    /// Only keys of this volume of the device
    #[arg(long, value_name = "UUID", value_parser = guid::<VolumeId>)]
    volume: Option<VolumeId>,
}

/// Which key is wanted, for whom, and why.
#[derive(Debug, clap::Args)]
pub struct WantedArgs {
    /// Key id, all 32 digits; `holdfast key find` shows it
    #[arg(value_parser = key_id)]
    id: ProtectorId,
    /// Version of the key, or "imported"; the newest if left out
    #[arg(long, default_value = "0", value_parser = version)]
    key_version: KeyVersion,
    /// Reason code; `holdfast key reasons` lists them
    #[arg(long, default_value = "")]
    reason: String,
    /// Reason in words; required without a code or with OTHER
    #[arg(long, default_value = "")]
    reason_text: String,
    /// User that the key is for: name, domain\name or name@domain
    #[arg(long)]
    user: Option<String>,
    /// Ticket number in your own system
    #[arg(long, default_value = "")]
    ticket: String,
}

impl WantedArgs {
    /// The same in the words of a request.
    pub fn request(self) -> Result<ApprovalRequest, CliError> {
        Ok(ApprovalRequest {
            protector: self.id,
            version: self.key_version,
            reason: Reason::new(&self.reason, self.reason_text)?,
            user: self.user.as_deref().map(wire::parse_user).transpose()?,
            ticket: Text::name("ticket", self.ticket)?,
        })
    }
}

/// A version as listings show it.
fn version(text: &str) -> Result<KeyVersion, String> {
    match text {
        "imported" => Ok(KeyVersion::IMPORTED),
        number => number
            .parse()
            .map(KeyVersion::new)
            .map_err(|_| "it must be a number or \"imported\"".to_owned()),
    }
}

/// The whole id of a key. Whoever has only the eight digits that a user reads out is told where the rest is found.
fn key_id(text: &str) -> Result<ProtectorId, String> {
    guid::<ProtectorId>(text).map_err(|error| match KeyIdPrefix::from_str(text) {
        Ok(prefix) => format!("{error}; `holdfast key find {prefix}` shows the rest of it"),
        Err(_) => error.to_string(),
    })
}

/// Which key to disclose, and why.
#[derive(Debug, clap::Args)]
pub struct DiscloseArgs {
    #[command(flatten)]
    wanted: WantedArgs,
    /// Number of the approval for it; each can be used once
    #[arg(long, value_name = "N")]
    approval: Option<ApprovalId>,
    /// Write the key package to this file, if there is one (mode 0600; must not exist)
    #[arg(long, value_name = "FILE")]
    package_out: Option<PathBuf>,
}

pub async fn run(context: &Context, command: KeyCommand) -> Done {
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

/// What somebody searches for.
#[derive(Debug)]
enum Wanted {
    Key(KeyQuery),
    Device(NamedDevice),
}

/// Digits are those of a key id, so that a mistyped one is not looked for among the host names.
fn wanted(text: &str) -> Result<Wanted, CliError> {
    let id = bare(text);
    if let Ok(prefix) = id.parse::<KeyIdPrefix>() {
        return Ok(Wanted::Key(KeyQuery::Prefix(prefix)));
    }
    if let Ok(protector) = id.parse::<ProtectorId>() {
        return Ok(Wanted::Key(KeyQuery::Protector(protector)));
    }
    let digits = id.chars().filter(|c| *c != '-').count();
    if id.chars().all(|c| c.is_ascii_hexdigit() || c == '-') {
        return Err(CliError::usage(format!(
            "a key id has 8 or 32 digits, not {digits}; the keys of a device with such a name are found by --device"
        )));
    }
    named::device(text).map(Wanted::Device).map_err(CliError::usage)
}

async fn find(context: &Context, client: &Client, args: &FindArgs) -> Done {
    // Of 32 digits nobody knows whether they are a key's or a device's.
    let mut hint = "no key matches; check the digits";
    let query = match (args.id.as_deref().map(wanted).transpose()?, &args.device) {
        (Some(Wanted::Key(query)), _) => {
            if matches!(query, KeyQuery::Protector(_)) {
                hint = "no key has that id; the keys of a device are found by --device";
            }
            query
        }
        (Some(Wanted::Device(device)), _) => KeyQuery::Device(device.id(client).await?),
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
        // Among all keys of a device, the newest ones stand anyway.
        newest: if is_by_id { newest(client, &keys).await? } else { BTreeMap::new() },
        keys,
        truncated: found.truncated,
        audit_sequence: found.audit.map_or(0, |audit| audit.sequence),
        sound_alike: found.sound_alike,
    };
    context.printer.print(&view)?;
    if !view.sound_alike.is_empty() {
        let others = view.sound_alike.join(", ");
        let what = format!("no key matches; on the phone it may have been {others}");
        return Err(CliError::new(Exit::NotFound, what));
    }
    if view.keys.is_empty() {
        return Err(CliError::new(Exit::NotFound, hint));
    }
    Ok(Exit::Ok)
}

/// For each older key, the id of the newest key of its volume.
async fn newest(
    client: &Client,
    keys: &[KeyView],
) -> Result<BTreeMap<String, String>, ClientError> {
    let mut all = BTreeMap::new();
    for key in keys.iter().filter(|key| key.is_older()) {
        let (Ok(device), Ok(volume)) = (key.device_id.parse(), key.volume_id.parse()) else {
            return Err(ClientError::Answer("a key's device or volume has no id".to_owned()));
        };
        let newest = KeyView::newest(client.key_history(device, Some(volume)).await?);
        let other = newest.filter(|newest| newest.protector_id != key.protector_id);
        all.extend(other.map(|newest| (key.protector_id.clone(), newest.protector_id)));
    }
    Ok(all)
}

async fn history(context: &Context, client: &Client, args: &HistoryArgs) -> Done {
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

async fn disclose(context: &Context, client: &Client, args: DiscloseArgs) -> Done {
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
    // Before the call: a file that can't be made must not cost a disclosure.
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
    // The key is printed whatever becomes of the package: it is on record as disclosed.
    let package = match (file, &disclosure.package) {
        (Some(file), Some(package)) => file.write(package).map(Some),
        (Some(file), None) => {
            Ok(file.discard().or(Some("no key package was escrowed with this key".to_owned())))
        }
        (None, _) => Ok(None),
    };
    if disclosure.malformed {
        context.printer.progress(
            "warning: this is not a well-formed key; the device's agent sealed something else",
        );
    }
    if disclosure.key.device_denied {
        context.printer.progress(format!("warning: {}", holdfast_client::views::DENIED));
    }
    context.printer.print(&DisclosureView::from(&disclosure))?;
    if let Some(said) = package? {
        context.printer.progress(said);
    }
    Ok(Exit::Ok)
}

/// All keys of a device.
#[derive(Serialize)]
struct HistoryView {
    keys: Vec<KeyView>,
}

impl Show for HistoryView {
    fn sheet(&self) -> Sheet {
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
        Sheet::new().table(["volume", "version", "key id", "state", "escrowed", "disclosed"], rows)
    }
}

/// A disclosed key. It is made to be printed, once, to whoever asked for it.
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
    fn sheet(&self) -> Sheet {
        let sheet = Sheet::new().line(self.recovery_key).line("").facts([
            ("key id", self.key.protector_id.clone()),
            ("version", key_version(self.key.version)),
            ("state", self.key.state.to_owned()),
            ("host", dash(&self.key.host_name)),
            ("imported by", dash(&self.key.imported_by)),
            ("audit record", self.audit_sequence.to_string()),
        ]);
        if self.key.stays_valid() {
            return sheet.line("no agent replaces this key: it opens the drive until somebody replaces it on the computer");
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
    fn sheet(&self) -> Sheet {
        let rows = self.reasons.iter().map(|reason| {
            let needs = if reason.text_required { "with --reason-text" } else { "" };
            [reason.code.clone(), reason.title.clone(), needs.to_owned()]
        });
        Sheet::new().table(["code", "reason", ""], rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_is_for_digits_of_a_key_id_or_for_a_host_name() {
        let id = "{1854C11F-6B44-08B0-91DB-121A2FBF9AC0}";
        assert!(matches!(wanted("1854C11F"), Ok(Wanted::Key(KeyQuery::Prefix(_)))));
        assert!(matches!(wanted(id), Ok(Wanted::Key(KeyQuery::Protector(_)))));
        assert!(matches!(wanted("PC-123"), Ok(Wanted::Device(NamedDevice::HostName(_)))));
        for mistyped in ["1854C1", "1854C11F-6B44"] {
            let error = wanted(mistyped).unwrap_err();
            assert_eq!(error.exit(), Exit::Usage);
            assert!(error.to_string().contains("8 or 32 digits"), "{error}");
        }
    }
}
