//! Tests that a LUKS2 recovery key, as the portal displays it, unlocks a real volume.

use holdfast_core::crypto::system_rng;
use holdfast_core::domain::{ProtectorKind, RecoveryKey};

use super::*;
use crate::exit;

const DEVICE_AND_KEY: &str = "7c0ffee0-2a5d-4c1b-8f0e-63d17ab295c4";

/// Runs a shell script, which must succeed.
async fn sh(script: &str) {
    let (code, _, errors) = paste(script).await;
    assert_eq!(code, Some(exit::OK), "{script}: {errors}");
}

/// Types the visible text of an element into cryptsetup. Line breaks are layout, not characters.
async fn type_into_cryptsetup(browser: &Browser, selector: &str, volume: &str) {
    browser.wait_for_element(selector).await;
    let text = browser.run(&format!("return document.querySelector('{selector}').innerText")).await;
    let typed: String = text.as_str().unwrap().split_whitespace().collect();
    sh(&format!("echo '{typed}' | cryptsetup open --test-passphrase {volume}")).await;
}

/// Asserts that the key shown to the help desk and to the user unlocks the volume. `desk` must be
/// logged in as the help desk, and `phone` as alice.
pub(super) async fn the_visible_key_opens_the_volume(
    (desk, phone): (&Browser, &Browser),
    about: &Value,
    dir: &Path,
) {
    let key = RecoveryKey::generate(ProtectorKind::Luks2RecoveryKey, &mut system_rng());
    let key = key.expose_secret();
    let id = DEVICE_AND_KEY;
    let dir = dir.display();
    let volume = format!("{dir}/volume.img");
    sh(&format!(
        "set -e; truncate -s 20M {volume}
         echo {key} | cryptsetup luksFormat -q --pbkdf pbkdf2 --pbkdf-force-iterations 1000 {volume}
         export HOLDFAST_ADDR={} HOLDFAST_CACERT={} HOLDFAST_CERT={} HOLDFAST_KEY={}
         {program} device report --device {device} --host-name tux --user 'CORP\\alice' --volume {id}
         echo {key} | {program} key escrow --device {device} --volume {id} --protector {id} \\
             --kind luks2 --host-name tux --user 'CORP\\alice'",
        about["endpoints"],
        about["node_ca"],
        about["agent"]["cert"],
        about["agent"]["key"],
        program = about["program"],
        device = about["device_id"],
    ))
    .await;
    let url = about["portal"].as_str().unwrap();
    let choose_reason = "document.querySelector('#reason').value = 'LOST_PASSPHRASE'";

    phone.goto(&format!("{url}/me")).await;
    phone.wait_for_element("#reason").await;
    phone.check("own-computer-luks2").await;
    let button = format!("return document.querySelector(\"[formaction*='{id}']\").innerText");
    let button = phone.run(&button).await.to_string();
    assert!(button.contains(" drive") && !button.contains(&id.to_uppercase()), "{button}");
    phone.run(choose_reason).await;
    phone.click(&format!("[formaction*='{id}']")).await;
    type_into_cryptsetup(phone, ".typing", &volume).await;
    phone.check("typing-luks2").await;

    desk.goto(&format!("{url}/?q={id}")).await;
    // The killed server may be starting again, in which case the retry page comes first.
    desk.wait_for_element("#reason").await;
    desk.run(&format!("{choose_reason}; document.querySelector('#user').value = 'alice'")).await;
    desk.click(".ask button").await;
    type_into_cryptsetup(desk, "#groups", &volume).await;
    desk.check("read-aloud-luks2").await;
    for browser in [desk, phone] {
        let text = browser.run("return document.body.innerText").await.to_string();
        for hint in ["lower case", "Enter only", "number pad", "holdfast-agent set-passphrase"] {
            assert!(text.contains(hint), "{hint}: {text}");
        }
    }
}
