//! Reader for snapd's keys of one device: the file `recovery.key`, the output of `snap recovery
//! --show-keys`, and responses of the REST API.
//!
//! None of these identifies the device, and the key has no id, so the file name is used as the
//! computer name. The API's `key-id` is ignored, because it is only a temporary handle: it is
//! derived from a digest of the key, and snapd discards it after five minutes.

use std::path::Path;
use std::sync::Arc;

use holdfast_core::domain::{RecoveryKey, VolumeKind};
use serde::Deserialize;
use zeroize::Zeroizing;

use super::key::{self, KeyMetadata, is_snapd};
use super::{Computer, ImportResult, SourceLocation, names};

/// The key file names that snapd and Ubuntu's installer use on every device, which therefore cannot
/// serve as computer names.
const COMMON_NAMES: [&str; 3] = ["recovery", "reinstall", "recovery-key"];
const FILE_NAME_NOTE: &str = "the names of snapd key files are used as computer names";

/// The snapd recovery key of one device, and its reinstall key if it has one.
pub(super) struct SnapdKeys {
    recovery: Zeroizing<String>,
    /// The snapd key of the `ubuntu-save` partition on early Ubuntu Core 20; `None` if the file has
    /// none.
    reinstall: Option<Zeroizing<String>>,
}

#[derive(Deserialize)]
struct ApiResponse<'a> {
    #[serde(borrow)]
    result: ApiResult<'a>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct ApiResult<'a> {
    recovery_key: &'a str,
    reinstall_key: Option<&'a str>,
}

impl SnapdKeys {
    /// Parses the snapd recovery keys in a file, or returns `None` if the file has another format.
    /// Any 16 bytes are a valid key, so a binary key is accepted only if the file name ends in
    /// `.key`.
    pub(super) fn parse(name: &str, file: &[u8]) -> Option<Self> {
        let to_secret = |text: &str| Zeroizing::new(text.to_owned());
        let build_keys = |recovery, reinstall: Option<&str>| {
            Some(Self { recovery: to_secret(recovery), reinstall: reinstall.map(to_secret) })
        };

        if let Ok(bytes) = file.try_into()
            && Path::new(name).extension().is_some_and(|ending| ending == "key")
        {
            let recovery = to_secret(RecoveryKey::from_snapd_bytes(bytes).expose_secret());
            return Some(Self { recovery, reinstall: None });
        }

        if let Ok(ApiResponse { result }) = serde_json::from_slice(file) {
            return build_keys(result.recovery_key, result.reinstall_key);
        }

        // The longest format has four words. Take one more, so that longer text matches no format.
        let words: Vec<&str> = std::str::from_utf8(file).ok()?.split_whitespace().take(5).collect();
        match words[..] {
            [key] if is_snapd(key) => build_keys(key, None),
            ["recovery:", key] => build_keys(key, None),
            ["recovery:", key, "reinstall:", other] => build_keys(key, Some(other)),
            _ => None,
        }
    }

    /// Adds the snapd keys to the import result, for the computer after which their file is named.
    /// Refuses them if the file name is not a computer name.
    pub(super) fn add_to(self, source: &Arc<str>, results: &mut ImportResult) {
        let file =
            Path::new(&**source).file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let stem = [".key", ".txt", ".json"]
            .iter()
            .find_map(|ending| file.strip_suffix(ending))
            .unwrap_or(file);
        let host = names::displayable(stem);

        let metadata_for_line = |line, computer| {
            KeyMetadata::new(SourceLocation::of_line(source, line), computer, None)
        };
        if host.is_empty() || COMMON_NAMES.contains(&host) {
            let reason =
                "has no computer name: name the file after its computer, such as laptop-7.key";
            return metadata_for_line(1, Computer::default()).refuse(reason, results);
        }

        // Add the note only once, because a note for each of thousands of files would hide all
        // other notes.
        let note = format!("{FILE_NAME_NOTE}, such as {host} for {source}.");
        results.note_once(FILE_NAME_NOTE, &note);

        let (name, domain) = host.split_once('.').unwrap_or((host, ""));
        let name = name.to_owned();
        let domain = domain.to_owned();
        let computer = Computer { domain, name, ..Computer::default() };
        key::add(metadata_for_line(1, computer.clone()), &self.recovery, results);
        if let Some(key) = self.reinstall {
            let metadata = KeyMetadata {
                volume_kind: VolumeKind::FixedData,
                ..metadata_for_line(2, computer)
            };
            key::add(metadata, &key, results);
        }
    }
}
