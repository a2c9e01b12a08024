//! From text to a recovery key. What a program has taken away from a key is put back where only one key fits.

use holdfast_core::domain::{
    FormatError, ProtectorId, ProtectorKind, RecoveryKey, Timestamp, VolumeKind,
};
use zeroize::Zeroizing;

use super::{Computer, Found, Harvest, Listed, Place, Refused};

const BITLOCKER: ProtectorKind = ProtectorKind::BitLockerRecoveryPassword;
const SNAPD: ProtectorKind = ProtectorKind::SnapdRecoveryKey;
const GROUPS: usize = 8;
const GROUP: usize = 6;
const DIGITS: usize = GROUPS * GROUP;

const ZEROS: &str = "zeros in front were missing";
const LAST_DIGIT: &str = "its last digit was missing, as ldapsearch writes that on the next line";
const NUMBER: &str = "is a number that a program has made of it, without most of its digits: export it again, with dashes or as text";
const EITHER: &str = "has 5 digits in group 8: a zero in front is missing or the last digit, and both would fit. Export it again as text";

/// All that a source says of a key, beside the key.
#[derive(Debug)]
pub(super) struct About {
    pub(super) place: Place,
    pub(super) computer: Computer,
    pub(super) protector: Option<ProtectorId>,
    pub(super) volume_kind: VolumeKind,
    pub(super) created: Option<Timestamp>,
    pub(super) package: Option<Zeroizing<Vec<u8>>>,
    pub(super) disclosed: bool,
}

impl About {
    /// What is known of every key.
    pub(super) fn new(place: Place, computer: Computer, protector: Option<ProtectorId>) -> Self {
        Self {
            place,
            computer,
            protector,
            volume_kind: VolumeKind::OperatingSystem,
            created: None,
            package: None,
            disclosed: false,
        }
    }

    pub(super) fn refuse(self, why: impl Into<String>, harvest: &mut Harvest) {
        let Self { place, computer, protector, .. } = self;
        let name = computer.name.clone();
        harvest.see(&computer);
        harvest.refused.push(Refused { place, computer: name, protector, why: why.into() });
    }

    /// Refuses the key in `text` because of its id or its record. A fault of the key itself is
    /// reported instead, if it has one.
    pub(super) fn refuse_key(self, text: &str, why: &str, harvest: &mut Harvest) {
        harvest.handled.add(text);
        self.refuse(read(text, true).err().unwrap_or_else(|| why.to_owned()), harvest);
    }

    /// The source names a key and doesn't give it.
    pub(super) fn list(self, id: ProtectorId, wanted: &'static str, harvest: &mut Harvest) {
        let Self { place, computer, volume_kind, created, .. } = self;
        harvest.see(&computer);
        harvest.listed.insert(id, Listed { place, computer, volume_kind, created, wanted });
    }

    fn found(self, key: RecoveryKey, repaired: Option<&'static str>, harvest: &mut Harvest) {
        let Self { place, computer, protector, volume_kind, created, package, disclosed } = self;
        harvest.see(&computer);
        harvest.keys.push(Found {
            place,
            computer,
            protector,
            volume_kind,
            created,
            key,
            repaired,
            package,
            disclosed,
        });
    }
}

impl Harvest {
    /// Remembers a computer, if its name is known.
    pub(super) fn see(&mut self, computer: &Computer) {
        if !computer.name.is_empty() && !self.computers.contains(computer) {
            self.computers.insert(computer.clone());
        }
    }
}

/// Takes the text of a key, or refuses it.
pub(super) fn take(about: About, text: &str, harvest: &mut Harvest) {
    take_from(about, text, false, harvest);
}

/// The same out of LDIF: where a last group has five digits there, the sixth was on the next line.
pub(super) fn take_folded(about: About, text: &str, harvest: &mut Harvest) {
    take_from(about, text, true, harvest);
}

fn take_from(about: About, text: &str, is_folded: bool, harvest: &mut Harvest) {
    harvest.handled.add(text);
    match read(text, is_folded) {
        Ok((key, repaired)) => about.found(key, repaired, harvest),
        Err(why) => about.refuse(why, harvest),
    }
}

/// Whether this is a whole recovery password of BitLocker.
pub(super) fn is_key(text: &str) -> bool {
    text.len() >= DIGITS - 1 && RecoveryKey::parse_lenient(BITLOCKER, text).is_ok()
}

/// Whether this looks like a recovery key of snapd: eight groups of five digits. It has no check digits, so it is known by its dashes alone.
pub(super) fn is_snapd(text: &str) -> bool {
    let is_group =
        |group: &str| group.len() == 5 && group.bytes().all(|byte| byte.is_ascii_digit());
    text.split('-').count() == GROUPS && text.split('-').all(is_group)
}

/// Whether a program has made a number of a key: `4.27E+47`, `4,27438E+47`.
pub(super) fn is_number(text: &str) -> bool {
    text.contains(['e', 'E'])
        && text.starts_with(|c: char| c.is_ascii_digit())
        && text.chars().all(|c| c.is_ascii_digit() || "eE+,.".contains(c))
}

/// A key, and what was put back of it.
type Read = (RecoveryKey, Option<&'static str>);

fn read(text: &str, is_folded: bool) -> Result<Read, String> {
    let text = text.trim_matches(|c: char| c.is_whitespace() || "\"'`{}[]=".contains(c));
    let digits = text.bytes().filter(u8::is_ascii_digit);
    // Of a number, programs keep 15 to 17 digits and fill up with zeros, and a group of zeros is divisible by 11 as well.
    if digits.clone().rev().take_while(|digit| *digit == b'0').count() >= DIGITS / 2 {
        return Err(NUMBER.to_owned());
    }
    if let Ok(key) = RecoveryKey::parse_lenient(BITLOCKER, text) {
        return Ok((key, (digits.count() < DIGITS).then_some(ZEROS)));
    }
    let mut groups: Vec<&str> =
        text.split(|c: char| !c.is_alphanumeric()).filter(|group| !group.is_empty()).collect();
    if !text.bytes().any(|byte| byte.is_ascii_digit())
        || !groups.iter().all(|group| group.bytes().all(|byte| byte.is_ascii_digit()))
        || is_number(text)
    {
        return read_other(text, &groups);
    }
    if groups.len() == 1 && (DIGITS - 1..=DIGITS).contains(&text.len()) {
        groups = (0..GROUPS)
            .filter_map(|at| text.get(at * GROUP..DIGITS.min((at + 1) * GROUP).min(text.len())))
            .collect();
    }
    let plain = Zeroizing::new(groups.join("-"));
    let snapd = match RecoveryKey::parse(SNAPD, &plain) {
        Ok(key) => return Ok((key, None)),
        Err(error) => error,
    };
    let error = match RecoveryKey::parse(BITLOCKER, &plain) {
        Ok(key) => return Ok((key, None)),
        Err(error) => error,
    };
    match (with_last_digit(&plain), with_zeros(&groups)) {
        (Some(_), Some(_)) if !is_folded => return Err(EITHER.to_owned()),
        (Some(key), _) => return Ok((key, Some(LAST_DIGIT))),
        (None, Some(key)) => return Ok((key, Some(ZEROS))),
        (None, None) => {}
    }
    if let FormatError::Group { group, fault } = snapd
        && groups.iter().all(|group| group.len() < GROUP)
    {
        return Err(format!("is like one of snapd, but group {group} {fault}"));
    }
    Err(match error {
        FormatError::Group { group, .. } => {
            let length = groups.get(group.saturating_sub(1)).map_or(0, |group| group.len());
            let what = match length {
                GROUP => "is mistyped: it isn't divisible by 11, or too great".to_owned(),
                _ => format!("has {length} digits, not 6"),
            };
            format!("is wrong: group {group} {what}")
        }
        FormatError::Groups(_) | FormatError::Separators => {
            let digits: usize = groups.iter().map(|group| group.len()).sum();
            format!(
                "has {digits} digits, in groups: {}. There must be 48, in 8 groups",
                groups.len()
            )
        }
    })
}

/// The key that 47 digits are without their last one; `None` if none fits, or more is missing. Programs that cut keys take the last digit, and
/// then one fits: the group is divisible by 11, and 10 is -1 there, so that the digit is the rest of the five.
fn with_last_digit(plain: &str) -> Option<RecoveryKey> {
    let (_, last) = plain.rsplit_once('-')?;
    if last.len().saturating_add(1) != GROUP {
        return None;
    }
    let digit = char::from_digit(last.parse::<u32>().ok()? % 11, 10)?;
    let mut whole = Zeroizing::new(String::with_capacity(plain.len().saturating_add(1)));
    whole.push_str(plain);
    whole.push(digit);
    RecoveryKey::parse(BITLOCKER, &whole).ok()
}

/// The key whose groups a program has made numbers of; `None` if one isn't divisible by 11 as it stands.
fn with_zeros(groups: &[&str]) -> Option<RecoveryKey> {
    let whole = groups.iter().map(|group| format!("{group:0>GROUP$}"));
    let whole = Zeroizing::new(whole.collect::<Vec<_>>().join("-"));
    RecoveryKey::parse(BITLOCKER, &whole).ok()
}

/// What isn't made of digits: a key for LUKS2, or what other programs keep.
fn read_other(text: &str, groups: &[&str]) -> Result<Read, String> {
    if let Ok(key) = RecoveryKey::parse_lenient(ProtectorKind::Luks2RecoveryKey, text) {
        return Ok((key, None));
    }
    Err(if is_number(text) {
        NUMBER
    } else if text.starts_with("gAAAA") {
        "is still encrypted: export it with the server's own program (Crypt-Server: manage.py dumpdata server), not out of its database"
    } else if text.starts_with("0x") {
        "is still encrypted: have the database open it (ConfigMgr: RecoveryAndHardwareCore.DecryptString(RecoveryKey, DEFAULT))"
    } else if groups.len() == 6 && groups.iter().all(|group| group.len() == 4) {
        "is a recovery key of FileVault (macOS), which isn't kept here"
    } else {
        "is neither a recovery password of BitLocker nor a recovery key of systemd or snapd for LUKS2"
    }
    .to_owned())
}
