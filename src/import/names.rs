//! Names, ids and times, in the many ways in which programs write them.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use holdfast_core::domain::{ProtectorId, Text, Timestamp, VolumeKind};
use uuid::Uuid;

use super::Computer;
use super::unread::holds_key;

/// Why a key is refused whose id can't be read, in words that follow a place.
pub(super) const BROKEN_ID: &str = "has an id that isn't whole: export all 32 digits of it";

/// What a distinguished name says.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Named {
    /// Key id in the name of a recovery object; `None` for others.
    pub(super) id: Option<ProtectorId>,
    /// When the key was stored, if this is a recovery object.
    pub(super) created: Option<Timestamp>,
    /// The object itself, or the computer above a recovery object. Without a name if that was cut off.
    pub(super) computer: Computer,
}

impl Named {
    /// Reads a distinguished name (RFC 4514).
    pub(super) fn new(dn: &str) -> Self {
        let parts = parts(dn);
        let id = parts.first().and_then(|(_, name)| id_in_name(name));
        let created = parts.first().filter(|_| id.is_some()).and_then(|(_, name)| time(name));
        let domain: Vec<&str> = parts
            .iter()
            .filter(|(kind, _)| kind == "dc")
            .map(|(_, value)| value.as_str())
            .collect();
        let named = parts.get(usize::from(id.is_some())).filter(|(kind, _)| kind == "cn");
        let computer = match named {
            // A name that doesn't end with the domain has been cut, maybe in this very part.
            Some((_, name)) if !domain.is_empty() => {
                let (name, mark) = name.split_once('\n').unwrap_or((name, ""));
                let is_container = name == "Deleted Objects";
                let name = if is_container { "" } else { name };
                let deleted = is_container || mark.starts_with("DEL:");
                let domain = domain.join(".");
                let (domain, name) = (shown(&domain).to_owned(), shown(name).to_owned());
                Computer { domain, name, device: None, deleted }
            }
            _ => Computer::default(),
        };
        Self { id, created, computer }
    }
}

/// The parts of a distinguished name: attribute in lower case, and value without escapes.
fn parts(dn: &str) -> Vec<(String, String)> {
    let mut parts = Vec::new();
    let (mut part, mut bytes) = (Vec::new(), dn.bytes().peekable());
    let mut end = |part: &mut Vec<u8>| {
        let text = String::from_utf8_lossy(part).into_owned();
        if let Some((kind, value)) = text.split_once('=') {
            parts.push((kind.trim().to_ascii_lowercase(), value.trim().to_owned()));
        }
        part.clear();
    };
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => {
                let Some(first) = bytes.next() else { break };
                let hex =
                    |byte: u8| char::from(byte).to_digit(16).and_then(|n| u8::try_from(n).ok());
                match (hex(first), bytes.peek().copied().and_then(hex)) {
                    (Some(high), Some(low)) => {
                        bytes.next();
                        part.push(high << 4 | low);
                    }
                    _ => part.push(first),
                }
            }
            b',' => end(&mut part),
            _ => part.push(byte),
        }
    }
    end(&mut part);
    parts
}

/// The key id in the name of a recovery object: `2026-03-29T03:15:00+02:00{F52D6323-1EB0-4BAA-8689-EC9147E4B131}`.
pub(super) fn id_in_name(text: &str) -> Option<ProtectorId> {
    let (before, rest) = text.split_once('{')?;
    let (id, _) = rest.split_once('}')?;
    before.contains("T").then(|| id.parse().ok()).flatten()
}

/// A name as it may be shown: not what stands in a wrong column and may be a key, and nothing that isn't a name.
pub(super) fn shown(text: &str) -> &str {
    let digits = text.bytes().filter(u8::is_ascii_digit).count();
    if digits < 40 && !holds_key(text) && Text::name("name", text).is_ok() { text } else { "" }
}

fn of_bytes(bytes: &[u8]) -> Option<ProtectorId> {
    <[u8; 16]>::try_from(bytes).ok().map(|bytes| ProtectorId::new(Uuid::from_bytes_le(bytes)))
}

/// Returns the key id in an attribute of a directory: 16 bytes in Microsoft's order, or text as for
/// [`id`]. The first 16 characters of a GUID are not taken for its bytes.
pub(super) fn id_of_attribute(value: &[u8]) -> Option<ProtectorId> {
    let is_text = value.iter().all(|byte| byte.is_ascii_hexdigit() || b"{-".contains(byte));
    of_bytes(value).filter(|_| !is_text).or_else(|| id(std::str::from_utf8(value).ok()?))
}

/// A key id: text with or without braces, or 16 bytes in Microsoft's order as programs write bytes: base64, csvde's `X'23632d...'`, or numbers
/// (`35 99 45 ...`).
pub(super) fn id(text: &str) -> Option<ProtectorId> {
    let text = text.trim_matches(|c: char| c.is_whitespace() || "{}\"".contains(c));
    if let Some(hex) = text.strip_prefix("X'").and_then(|text| text.strip_suffix('\'')) {
        return of_bytes(&hex::decode(hex).ok()?);
    }
    if let Ok(id) = text.parse() {
        return Some(id);
    }
    if let Some(id) = STANDARD.decode(text).ok().and_then(|bytes| of_bytes(&bytes)) {
        return Some(id);
    }
    let numbers = text.split(|c: char| !c.is_ascii_digit()).filter(|number| !number.is_empty());
    let bytes: Result<Vec<u8>, _> = numbers.take(17).map(str::parse).collect();
    of_bytes(&bytes.ok()?)
}

/// The id that both the object's name and its own attribute give.
///
/// # Errors
/// If they differ, in words that follow a place.
pub(super) fn same_id(
    attribute: Option<ProtectorId>,
    name: Option<ProtectorId>,
) -> Result<Option<ProtectorId>, &'static str> {
    match (attribute, name) {
        (Some(one), Some(other)) if one != other => {
            Err(if Uuid::from_bytes_le(*one.as_bytes()) == other.uuid() {
                "the bytes of its id are in another order than in the object's name: export the id as text, or leave it out"
            } else {
                "its id is another one than in the object's name"
            })
        }
        (one, other) => Ok(one.or(other)),
    }
}

/// A time as LDAP, SQL, JSON or PowerShell write it. Without an offset it is taken for UTC. `None` if it can't be read for certain, as `3/4/2026`.
pub(super) fn time(text: &str) -> Option<Timestamp> {
    let text = text.split('{').next()?.trim();
    let civil = |time: jiff::civil::DateTime| {
        time.to_zoned(jiff::tz::TimeZone::UTC).ok().map(|time| time.timestamp())
    };
    let date = || text.trim_start_matches(['/', '\\']).strip_prefix("Date(")?.split(')').next();
    let time = if let Some(ms) = date() {
        jiff::Timestamp::from_millisecond(ms.parse().ok()?).ok()
    } else if text.len() >= 14 && text.bytes().take(14).all(|byte| byte.is_ascii_digit()) {
        jiff::civil::DateTime::strptime("%Y%m%d%H%M%S", text.get(..14)?).ok().and_then(civil)
    } else {
        let formats = ["%m/%d/%Y %I:%M:%S %p", "%d.%m.%Y %H:%M:%S", "%d.%m.%Y %H:%M"];
        let local = || formats.iter().find_map(|f| jiff::civil::DateTime::strptime(f, text).ok());
        let plain = || text.parse::<jiff::civil::DateTime>().ok().or_else(local).and_then(civil);
        text.parse::<jiff::Timestamp>().ok().or_else(plain)
    };
    u64::try_from(time?.as_millisecond()).ok().map(Timestamp::from_millis)
}

/// What a volume is used for, in the words or numbers of MBAM and Entra; `None` for other text.
pub(super) fn volume_kind(text: &str) -> Option<VolumeKind> {
    let text = text.trim().to_ascii_lowercase();
    if text == "2" || text.contains("fixed") {
        Some(VolumeKind::FixedData)
    } else if text == "3" || text.contains("remov") {
        Some(VolumeKind::RemovableData)
    } else {
        let is_system =
            text == "0" || text == "1" || text.starts_with("os") || text.contains("system");
        is_system.then_some(VolumeKind::OperatingSystem)
    }
}

/// Returns the value of a column that holds yes or no; `None` for other text.
pub(super) fn flag(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "true" | "yes" => Some(true),
        "0" | "false" | "no" => Some(false),
        _ => None,
    }
}

/// The domain that a reference leads to; `None` if it is one of the partitions without computers, which each domain has.
pub(super) fn other_domain(url: &str) -> Option<String> {
    let (_, dn) = url.split_once("://")?.1.split_once('/')?;
    let dn = dn.split('?').next()?.replace("dc=", "DC=");
    let own = ["CN=", "DC=DomainDnsZones,", "DC=ForestDnsZones,"];
    (!own.iter().any(|own| dn.starts_with(own))).then(|| dn.replace("DC=", "").replace(',', "."))
}
