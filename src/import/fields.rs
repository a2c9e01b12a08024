//! The fields of a table: the column names that identify them, and the syntax of their cells.

use std::collections::BTreeMap;

use holdfast_core::domain::{Text, User, VolumeKind, is_firmware_placeholder};

use super::dates::CellTime;
use super::key::{FLEET_KEY_BYTES, is_cut_off, is_key, is_scientific_notation};
use super::unread::holds_key;
use super::{Computer, Row, names};

/// The fields that the table importer reads, each with the column names that hold it in known
/// exports, in order of preference. The names are in lower case, with only letters and digits.
pub(super) const FIELDS: [(&str, &[&str]); 21] = [
    (
        "key",
        &[
            "msfverecoverypassword",
            "recoverypassword",
            "recoverykey",
            "bitlockerrecoverypassword",
            "bitlockerrecoverykey",
            "bitlockerkey",
            "numericalpassword",
            "encryptionkey",
            "passphrase",
            "password",
            "secret",
            "key",
        ],
    ),
    (
        "id",
        &[
            "msfverecoveryguid",
            "recoverykeyid",
            "recoveryguid",
            "recoverypasswordid",
            "bitlockerkeyid",
            "bitlockerrecoverykeyid",
            "keyprotectorid",
            "protectorid",
            "passwordid",
            "keyid",
            "recoveryid",
            "id",
        ],
    ),
    (
        "computer",
        &[
            "computername",
            "computer",
            "machinename",
            "machine",
            "hostname",
            "devicename",
            "displayname",
            "netbiosname",
            "netbiosname0",
            "name0",
            "pscomputername",
            "host",
            "device",
            "dnshostname",
            "pcname",
            "pc",
            "name",
        ],
    ),
    ("domain", &["domainname", "domain"]),
    (
        "serial",
        &["serialnumber", "serial", "serialno", "hardwareserial", "serialnumber0", "servicetag"],
    ),
    (
        "time",
        &[
            "whencreated",
            "createddatetime",
            "lastupdatetime",
            "dateescrowed",
            "created",
            "createdat",
            "createddate",
            "createtimestamp",
            "updatedat",
            "dateadded",
            "date",
        ],
    ),
    ("clock", &["time"]),
    ("zone", &["gmt"]),
    ("kind", &["volumetype", "volumetypename", "typename", "drivetype"]),
    ("disclosed", &["disclosed", "rotationrequired", "forcerekeying"]),
    ("dn", &["distinguishedname", "dn", "canonicalname"]),
    ("parent", &["lastknownparent"]),
    ("deleted", &["isdeleted", "deleted", "deleteddatetime"]),
    ("volume", &["msfvevolumeguid", "volumeguid", "volumeid", "volumeuuid"]),
    ("drive", &["mountpoint", "driveletter", "drive", "volume"]),
    ("package", &["msfvekeypackage", "recoverykeypackage", "keypackage"]),
    ("protector", &["keyprotectortype", "protectortype"]),
    ("device", &["azureaddeviceid", "deviceid", "hostid"]),
    ("system", &["operatingsystem"]),
    ("class", &["objectclass"]),
    ("user", &["userprincipalname", "primaryuserupn", "upn", "primaryuser", "username", "user"]),
];

/// The names for a computer's column that also name other things.
pub(super) const GENERIC_COMPUTER_NAMES: [&str; 3] = ["name", "displayname", "device"];

/// Names of the JSON fields in which a wrapper object holds the actual records to import.
pub(super) const WRAPPER_FIELDS: [&str; 10] =
    ["value", "entries", "hosts", "host", "result", "results", "data", "responses", "body", "root"];

/// Maximum number of recovery keys in one cell of an imported table. A cell with more parts is not
/// a list of keys.
const MAX_KEYS_PER_CELL: usize = 100;

/// Overrides for columns that cannot be recognised by name. Maps a field to a column's name, path
/// or number. An empty name means that no column holds the field.
pub type ColumnOverrides = BTreeMap<String, String>;

/// Returns the field that a column holds, given its [`plain`] name.
pub(super) fn field_of(name: &str) -> Option<&'static str> {
    FIELDS.iter().find(|(_, names)| names.contains(&name)).map(|(field, _)| *field)
}

/// Returns true if `names` look like the header of a table of keys or computers. Generic names do
/// not count, because the output of any command may have them.
pub(super) fn names_columns(names: &[String], overrides: &ColumnOverrides) -> bool {
    names.iter().map(|name| plain(name)).any(|name| {
        overrides.values().any(|chosen| !chosen.is_empty() && plain(chosen) == name)
            || field_of(&name).is_some_and(|field| field != "user")
                && !["name", "id", "date", "time", "gmt", "serial"].contains(&name.as_str())
    })
}

/// Returns the index of the column that an override names. A path may omit its beginning if only
/// one column ends like it, and `*` stands for a name that differs between records.
pub(super) fn find_column(names: &[&str], wanted: &str) -> Option<usize> {
    let parts = |path: &str| -> Vec<String> {
        let parts = path.split(['.', '/']).map(|part| part.split('[').next().unwrap_or_default());
        let parts = parts.map(|part| if part == "*" { part.to_owned() } else { plain(part) });
        parts.filter(|part| !part.is_empty()).rev().collect()
    };

    let by_path = || {
        let wanted = parts(wanted);
        let mut matching = names.iter().enumerate().filter(|(_, name)| {
            let path = parts(name);
            path.first().is_some_and(|last| Some(last) == wanted.first())
                && path.iter().zip(&wanted).all(|(a, b)| a == b || a == "*" || b == "*")
                && wanted
                    .iter()
                    .skip(path.len())
                    .all(|part| WRAPPER_FIELDS.contains(&part.as_str()))
        });
        matching.next().filter(|_| matching.next().is_none()).map(|(at, _)| at)
    };
    let by_name = || names.iter().position(|name| plain(name) == plain(wanted) && wanted != "*");
    let by_number = || wanted.parse::<usize>().ok()?.checked_sub(1).filter(|at| *at < names.len());

    names
        .iter()
        .position(|name| *name == wanted)
        .or_else(by_name)
        .or_else(by_path)
        .or_else(by_number)
}

/// Returns true if the label of a GUID shows that it identifies something other than a key.
pub(super) fn names_other_id(label: &str) -> bool {
    let label = plain(label);
    let has = |words: &str| words.split(' ').any(|word| label.contains(word));
    has("device volume computer machine user owner tenant object agent asset site uuid tpm")
        && !has("key recovery protector password name")
        || label == "uid"
}

/// Returns true if the text has the syntax of a host name, with or without a domain.
pub(super) fn is_host_name(text: &str) -> bool {
    text.contains(char::is_alphabetic)
        && text.chars().all(|c| c.is_alphanumeric() || "-_.$\\".contains(c))
        && !(is_record(text) || names::flag(text).is_some() || text == "NULL")
}

/// Returns the user in a cell; `None` for a placeholder, a list of users or any other text.
pub(super) fn user(text: &str) -> Option<String> {
    let is_one = text.matches(['@', '\\']).count() <= 1 && text.contains(char::is_alphabetic);
    let is_name = !is_firmware_placeholder(text) && !is_cut_off(text) && !is_record(text);
    (is_one && is_name && names::displayable(text).parse::<User>().is_ok()).then(|| text.to_owned())
}

/// Returns true if the text is a GUID with dashes.
pub(super) fn is_guid(text: &str) -> bool {
    text.len() >= 36 && uuid::Uuid::try_parse(text).is_ok()
}

/// Returns true if the text holds a key or a GUID, so that it is neither a header nor a message.
pub(super) fn is_record(text: &str) -> bool {
    let mut words = text.split(|c: char| !c.is_ascii_hexdigit() && c != '-');
    text.len() >= FLEET_KEY_BYTES && (words.any(is_guid) || holds_key(text))
}

/// Returns the fields that the cells of a row evidently hold, for a table without a header. If
/// several cells fit the id or the computer, that field is left to a proposal.
pub(super) fn guess(cells: &[String]) -> Vec<(&'static str, usize)> {
    let cells: Vec<&str> = cells.iter().map(|cell| cell.trim()).collect();
    let find = |matches: &dyn Fn(&str) -> bool| cells.iter().position(|cell| matches(cell));
    let is_kind = |cell: &str| {
        let words = ["volume", "data", "operatingsystem", "drive"];
        names::volume_kind(cell).is_some() && words.iter().any(|word| plain(cell).contains(word))
    };
    let is_host = |cell: &str| is_host_name(cell) && !is_kind(cell);

    let has_one_guid = cells.iter().filter(|cell| is_guid(cell)).count() == 1;
    // The last two columns of the manual's MBAM query are numbers that only their place identifies.
    let is_mbam_query = matches!(cells.as_slice(), [_, _, _, _, _, _, "0" | "1", _])
        && (find(&is_guid), find(&is_key)) == (Some(3), Some(4));
    let has_one_name = cells.iter().filter(|cell| is_host(cell)).count() == 1;
    let computer = find(&is_host).filter(|_| has_one_name || is_mbam_query);
    let domain = computer.map(|at| at + 1).filter(|at| cells.get(*at).is_some_and(|c| is_host(c)));

    let guesses = [
        ("disclosed", is_mbam_query.then_some(6)),
        ("volume", is_mbam_query.then_some(7)),
        ("key", find(&is_key)),
        ("id", find(&is_guid).filter(|_| has_one_guid)),
        ("dn", find(&|cell| cell.contains("DC="))),
        ("computer", computer),
        ("domain", domain),
        ("kind", find(&is_kind)),
        ("time", find(&|cell| cell.contains(':') && names::cell_time(cell).is_some())),
    ];
    guesses.into_iter().filter_map(|(field, at)| Some((field, at?))).collect()
}

/// Returns the kind of the volume with a drive letter. A running Windows is on `C:`.
pub(super) fn kind_of_drive(drive: &str) -> Option<VolumeKind> {
    match drive.trim_end_matches([':', '\\']).as_bytes() {
        [b'C' | b'c'] => Some(VolumeKind::OperatingSystem),
        [letter] if letter.is_ascii_alphabetic() => Some(VolumeKind::FixedData),
        _ => None,
    }
}

/// Returns a column's name in lower case, with only letters and digits.
pub(super) fn plain(name: &str) -> String {
    name.chars().filter(|c| c.is_alphanumeric()).flat_map(char::to_lowercase).collect()
}

/// Returns the cell of a field's column. Returns `None` if it is absent, empty, or the text NULL
/// that databases write to files.
pub(super) fn cell<'r>(
    columns: &BTreeMap<&'static str, usize>,
    row: &'r Row,
    field: &str,
) -> Option<&'r str> {
    let cell = row.cells.get(*columns.get(field)?)?.as_ref()?.trim();
    Some(cell).filter(|cell| !cell.is_empty() && !cell.eq_ignore_ascii_case("null"))
}

/// Returns the time of a row, whose date, time of day and zone may be in separate columns.
pub(super) fn time<'r>(cell: &impl Fn(&str) -> Option<&'r str>) -> Option<CellTime> {
    let parts: Vec<&str> = ["time", "clock", "zone"].into_iter().filter_map(cell).collect();
    (1..=parts.len()).rev().find_map(|count| names::cell_time(&parts.get(..count)?.join(" ")))
}

/// Splits a cell that holds several keys or ids. PowerShell joins them with spaces, and scripts
/// with commas or semicolons.
pub(super) fn split(text: &str) -> Vec<&str> {
    let parts = |between: fn(char) -> bool| -> Vec<&str> {
        text.split(between).map(str::trim).filter(|part| !part.is_empty()).collect()
    };
    let words = parts(|c| c.is_whitespace() || ",;|".contains(c));
    if !words.is_empty() && words.iter().all(|word| matches!(word.matches('-').count(), 4 | 7)) {
        return words;
    }

    if words.is_empty()
        || is_scientific_notation(text)
        || is_key(text)
        || words.len() > MAX_KEYS_PER_CELL
    {
        vec![text]
    } else {
        parts(|c| ",;|".contains(c))
    }
}

/// Returns a placeholder for a computer that the source identifies only by its own device id.
pub(super) fn placeholder_computer(device: &str) -> Computer {
    Computer { name: names::displayable(device).to_lowercase(), ..Computer::default() }
}

/// Returns the serial number in a cell, in upper case. It is empty for a manufacturer's
/// placeholder, and `None` if the text cannot be a serial number.
pub(super) fn serial_number(text: &str) -> Option<String> {
    let serial = Text::serial_number("serial_number", text).ok();
    let serial = serial.filter(|_| !is_cut_off(text) && !holds_key(text) && !is_key(text))?;
    Some(serial.as_str().to_ascii_uppercase())
}

/// Returns the computer of a row.
pub(super) fn computer<'r>(cell: &impl Fn(&str) -> Option<&'r str>, dn: &Computer) -> Computer {
    let serial_number = cell("serial").and_then(serial_number).unwrap_or_default();
    let named = named_computer(cell, dn);

    // A placeholder has the id as its name.
    let id = cell("device").filter(|id| placeholder_computer(id).name != named.name);
    let guid = id.and_then(|id| uuid::Uuid::try_parse(id).ok());
    // In WMI, `DeviceID` is a drive letter or a volume's path. Sources write a missing id like a
    // missing serial number, for example as N/A.
    let is_id =
        |id: &&str| !is_firmware_placeholder(id) && !id.contains([':', '\\']) && !is_cut_off(id);
    let other_id = id.filter(|_| guid.is_none()).filter(is_id).map(placeholder_computer);

    Computer {
        serial_number,
        source_guid: guid
            .filter(|guid| !guid.is_nil())
            .map(|guid| guid.to_string())
            .unwrap_or_default(),
        source_id: other_id.unwrap_or_default().name,
        ..named
    }
}

fn named_computer<'r>(cell: &impl Fn(&str) -> Option<&'r str>, dn: &Computer) -> Computer {
    // Prefer the distinguished name: a directory's "name" column may refer to any object.
    if !dn.name.is_empty() {
        return dn.clone();
    }

    let is_whole = |name: &&str| names::id_in_name(name).is_none() && !is_cut_off(name);
    let Some(name) = cell("computer").filter(is_whole) else {
        return cell("device").map(placeholder_computer).unwrap_or_default();
    };
    if name.contains(",DC=") {
        return names::ParsedDn::new(name).computer;
    }

    computer_named(name, cell("domain").filter(|domain| !is_cut_off(domain)).unwrap_or_default())
}

/// Returns the computer that a heading such as `ComputerName: PC1` names for the keys below it, as
/// PowerShell's `-GroupBy` and scripts print it. Returns `None` for other lines.
pub(super) fn group_heading(line: &str) -> Option<Computer> {
    let (label, name) = line.trim().split_once(':')?;
    let is_label = label.chars().all(|c| c.is_alphabetic() || c == ' ') && !label.ends_with(' ');
    let label = plain(label);
    let name = name.trim();
    let is_name = name.chars().all(|c| c.is_alphanumeric() || "-_.$\\".contains(c));
    if !is_label || holds_key(name) || label == "name" || field_of(&label) != Some("computer") {
        return None;
    }

    Some(if is_name { computer_named(name, "") } else { names::ParsedDn::new(name).computer })
}

/// Returns the computer with a name such as `PC`, `CORP\PC$` or `PC.corp.example`. A `domain` that
/// is not empty takes precedence over the one in the name.
pub(super) fn computer_named(name: &str, domain: &str) -> Computer {
    let (prefix, name) = name.rsplit_once('\\').unwrap_or(("", name));
    let (name, suffix) = name.split_once('.').unwrap_or((name, ""));

    let domain = [domain, prefix, suffix];
    let domain = domain.into_iter().find(|domain| !domain.is_empty()).unwrap_or_default();
    let name = names::displayable(name.trim_end_matches('$')).to_owned();
    Computer { domain: names::displayable(domain).to_owned(), name, ..Computer::default() }
}
