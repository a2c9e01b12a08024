//! What snapd gives of one machine: its file `recovery.key`, what `snap recovery --show-keys` prints, and the answers of its REST API.
//!
//! None of them names the machine, and the key has no id: so the name of the file is that of the computer. The `key-id` of the API is left
//! out: it is made of a digest of the key, and snapd forgets it after five minutes.

use std::path::Path;
use std::sync::Arc;

use holdfast_core::domain::{RecoveryKey, VolumeKind};
use serde::Deserialize;
use zeroize::Zeroizing;

use super::key::{self, About, is_snapd};
use super::{Computer, Harvest, Place, names};

/// What snapd and Ubuntu's installer call their files on every machine.
const COMMON_NAMES: [&str; 3] = ["recovery", "reinstall", "recovery-key"];
const NAMED: &str = "the names of snapd's files are taken for those of their computers";

/// The keys of one machine.
pub(super) struct Keys {
    recovery: Zeroizing<String>,
    /// Of the partition `ubuntu-save`, on early Ubuntu Core 20.
    reinstall: Option<Zeroizing<String>>,
}

#[derive(Deserialize)]
struct Answer<'a> {
    #[serde(borrow)]
    result: Answered<'a>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Answered<'a> {
    recovery_key: &'a str,
    reinstall_key: Option<&'a str>,
}

impl Keys {
    /// The keys of a file; `None` if it is something else. Any 16 bytes are a key, so there the file's name has to say it too.
    pub(super) fn of(name: &str, file: &[u8]) -> Option<Self> {
        let owned = |text: &str| Zeroizing::new(text.to_owned());
        let keys = |recovery, reinstall: Option<&str>| {
            Some(Self { recovery: owned(recovery), reinstall: reinstall.map(owned) })
        };
        if let Ok(bytes) = file.try_into()
            && Path::new(name).extension().is_some_and(|ending| ending == "key")
        {
            let recovery = owned(RecoveryKey::of_snapd(bytes).expose_secret());
            return Some(Self { recovery, reinstall: None });
        }
        if let Ok(Answer { result }) = serde_json::from_slice(file) {
            return keys(result.recovery_key, result.reinstall_key);
        }
        let words: Vec<&str> = std::str::from_utf8(file).ok()?.split_whitespace().take(5).collect();
        match words[..] {
            [key] if is_snapd(key) => keys(key, None),
            ["recovery:", key] => keys(key, None),
            ["recovery:", key, "reinstall:", other] => keys(key, Some(other)),
            _ => None,
        }
    }

    /// Takes them as those of the computer that the file is called after.
    pub(super) fn take(self, source: &Arc<str>, harvest: &mut Harvest) {
        let file = Path::new(&**source).file_name().and_then(|name| name.to_str());
        let file = file.unwrap_or_default();
        let host = [".key", ".txt", ".json"].iter().find_map(|ending| file.strip_suffix(ending));
        let host = names::shown(host.unwrap_or(file));
        let about =
            |line, computer| About::new(Place { source: Arc::clone(source), line }, computer, None);
        if host.is_empty() || COMMON_NAMES.contains(&host) {
            let why =
                "doesn't say whose it is: call the file after its computer, such as laptop-7.key";
            return about(1, Computer::default()).refuse(why, harvest);
        }
        // Once: a note for each of thousands of files would hide all others.
        if !harvest.notes.iter().any(|note| note.starts_with(NAMED)) {
            harvest.notes.push(format!("{NAMED}, such as {host} for {source}."));
        }
        let (name, domain) = host.split_once('.').unwrap_or((host, ""));
        let (name, domain) = (name.to_owned(), domain.to_owned());
        let computer = Computer { domain, name, ..Computer::default() };
        key::take(about(1, computer.clone()), &self.recovery, harvest);
        if let Some(key) = self.reinstall {
            let about = About { volume_kind: VolumeKind::FixedData, ..about(2, computer) };
            key::take(about, &key, harvest);
        }
    }
}
