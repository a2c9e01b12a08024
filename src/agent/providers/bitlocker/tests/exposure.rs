//! Tests of the search for BitLocker keys that a thief gets with the device.

use super::super::fake::EXTERNAL_KEY;
use super::*;
use crate::volume::FindingKind::{self, ExposedKey, Unexamined};

const TPM_AND_STARTUP_KEY: u32 = 5;
const SID: u32 = 10;

/// Returns a machine whose `C:` has the TPM, and whose `D:` is unlocked automatically.
fn machine() -> FakeWindows {
    let windows = FakeWindows::new();
    for (letter, kind) in [(C, TPM), ("D:", EXTERNAL_KEY)] {
        let id = add(&windows, letter, kind);
        windows.with(letter, |volume| {
            volume.conversion = Conversion { status: 1, percentage: 100 };
            volume.clear_key = false;
            volume.method = 6;
            volume.auto_unlock = (kind == EXTERNAL_KEY).then_some(id);
        });
    }
    windows
}

fn add(windows: &FakeWindows, letter: &str, kind: u32) -> String {
    let protector = FakeProtector::new(kind, "", FOREIGN);
    windows.with(letter, |volume| volume.protectors.push(protector.clone()));
    protector.id
}

/// Saves the file of a protector, under the name that Windows gives it.
fn save(windows: &FakeWindows, letter: &str, pattern: &str, id: &str) {
    let name = pattern.replace("ID", id.trim_matches(['{', '}']));
    windows.with(letter, |volume| volume.root_files = Some(vec![name]));
}

/// Returns the most serious finding of `C:` and of `D:`.
async fn findings(windows: &FakeWindows) -> [Option<FindingKind>; 2] {
    let volumes = provider(windows).discover().await.unwrap();
    [0, 1].map(|index| volumes[index].findings.first().map(|finding| finding.kind))
}

#[tokio::test]
async fn automatic_unlocking_is_exposed_while_the_system_volume_is_not_protected() {
    assert_eq!(findings(&machine()).await, [None, None]);

    for status in [0, 1, 2, 3] {
        let windows = machine();
        windows.with(C, |system| {
            system.conversion.status = status;
            system.clear_key = true;
        });
        assert_eq!(findings(&windows).await, [None, Some(ExposedKey)], "status {status}");

        windows.with("D:", |data| data.auto_unlock = None);
        assert_eq!(findings(&windows).await, [None, None], "status {status}");
    }
}

#[tokio::test]
async fn saved_key_is_exposed_only_on_an_attached_volume_that_is_not_protected() {
    for (kind, name) in
        [(EXTERNAL_KEY, "ID.bek"), (NUMERICAL_PASSWORD, "BitLocker Recovery Key ID.TXT")]
    {
        let windows = machine();
        let id = add(&windows, C, kind);
        save(&windows, "D:", name, &id);
        assert_eq!(findings(&windows).await, [None, None], "{name}");

        save(&windows, "E:", name, &id);
        assert_eq!(findings(&windows).await, [Some(ExposedKey); 2], "{name}");

        windows.0.lock().volumes.remove(2);
        assert_eq!(findings(&windows).await, [None, None], "{name}");

        windows.with("D:", |data| data.clear_key = true);
        assert_eq!(findings(&windows).await[0], Some(ExposedKey), "{name}");
    }
}

#[tokio::test]
async fn tpm_with_a_readable_startup_key_counts_as_the_tpm_alone() {
    let windows = machine();
    save(&windows, "E:", "ID.BEK", &add(&windows, C, TPM_AND_STARTUP_KEY));

    let volumes = provider(&windows).discover().await.unwrap();
    assert_eq!(volumes[0].protectors[1].kind, ProtectorType::Tpm);
    assert_eq!(volumes[0].findings, []);
}

#[tokio::test]
async fn protector_that_cannot_be_located_is_unexamined() {
    let windows = machine();
    windows.with("E:", |stick| stick.root_files = None);
    assert_eq!(findings(&windows).await, [None, None]);

    add(&windows, C, EXTERNAL_KEY);
    add(&windows, "D:", SID);
    assert_eq!(findings(&windows).await, [Some(Unexamined); 2]);
}
