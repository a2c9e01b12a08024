//! The ways in which a LUKS2 volume opens without a secret of its user, with the real cryptsetup
//! and Clevis. Each case is a shell script that changes a replayed laptop, whose unlock methods
//! then pass through discovery and the compliance report.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use futures::StreamExt as _;
use holdfast_agent::decisions::reconciler::DeviceIdentity;
use holdfast_agent::decisions::report::build_report;
use holdfast_agent::platform::machine::DeviceProfile;
use holdfast_agent::providers::luks2::{Luks2, Luks2Options};
use holdfast_agent::volume::VolumeProvider as _;
use holdfast_core::domain::{DeviceId, Text};
use serde::Deserialize;

use crate::fixture::{CRYPTSETUP, Fixture, assert_success, options};
use crate::layouts::recreate;
use crate::require;

/// `/` and `/home` on LUKS2, a plain `/boot`, and the plain disk `vdd`, which is not mounted.
const LAPTOP: &str = "proc/self/mountinfo: 1 0 253:0 / / rw - ext4 /dev/mapper/root rw\n\
    proc/self/mountinfo: 2 1 253:1 / /home rw - ext4 /dev/mapper/home rw\n\
    proc/self/mountinfo: 3 1 254:16 / /boot rw - ext4 /dev/vdb rw\n\
    proc/self/mountinfo: 4 1 0:23 / /run rw - tmpfs tmpfs rw\n\
    sys/class/block/dm-0/dev: 253:0\n\
    sys/class/block/dm-0/dm/name: root\n\
    sys/class/block/dm-0/dm/uuid: CRYPT-LUKS2-0-root\n\
    sys/class/block/dm-0/slaves/vda:\n\
    sys/class/block/dm-1/dev: 253:1\n\
    sys/class/block/dm-1/dm/name: home\n\
    sys/class/block/dm-1/dm/uuid: CRYPT-LUKS2-0-home\n\
    sys/class/block/dm-1/slaves/vdc:\n\
    sys/class/block/vda/size: 8192\n\
    sys/class/block/vdb/dev: 254:16\n\
    sys/class/block/vdb/size: 8192\n\
    sys/class/block/vdc/size: 8192\n\
    sys/class/block/vdd/dev: 254:48\n\
    sys/class/block/vdd/size: 8192\n\
    dev/vdb is other\n\
    dev/vdd is other\n\
    dev/disk/by-label/KEYS -> ../../vdd";
const USUAL_TIMEOUT: Duration = Duration::from_secs(120);
const FUNCTIONS: &str = include_str!("exposure.sh");
const CASES: &str = include_str!("exposure.toml");

#[derive(Deserialize)]
struct Cases {
    case: Vec<Case>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Case {
    name: String,
    script: String,
    root: Option<String>,
    home: Option<String>,
    text: Option<String>,
}

struct Laptop {
    root: PathBuf,
    options: Luks2Options,
    provider: Luks2,
}

impl Laptop {
    /// Creates a laptop from the volumes that [`template`] has formatted.
    fn new(rig: &Fixture, name: &str, program: PathBuf, deadline: Duration) -> Self {
        let root = rig.path(name);
        let options = Luks2Options {
            kernel: recreate(&root, LAPTOP),
            root: root.clone(),
            crypttab: root.join("etc/crypttab"),
            deadline,
            ..options(&root, program)
        };
        Self { root, provider: Luks2::new(options.clone()), options }
    }

    fn restart(&mut self) {
        self.provider = Luks2::new(self.options.clone());
    }

    async fn run(&self, script: &str) {
        let mut shell = tokio::process::Command::new("bash");
        shell.arg("-ec").arg(format!("{FUNCTIONS}\n{script}")).current_dir(&self.root);
        let output = shell.output().await.unwrap();
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// Returns the reported unlock methods of `/` and `/home`, and all reported failures.
    async fn report(&self) -> ([String; 2], String) {
        let id = DeviceId::from_bytes([1; 16]);
        let profile = DeviceProfile {
            device: DeviceIdentity { id, host_name: Text::default(), users: Vec::new() },
            operating_system: Text::default(),
            manufacturer: Text::default(),
            model: Text::default(),
            serial_number: Text::default(),
            has_tpm: None,
            is_portable: None,
        };
        let found = self.provider.discover().await.unwrap();
        assert!(!format!("{found:?}").contains("secret-of"), "{found:?}");
        let volumes = build_report(&profile, &[], &found, &[]).volumes;
        let methods = ["/", "/home"].map(|at| {
            let volume = volumes.iter().find(|volume| volume.mount_point == at).unwrap();
            volume.unlock_methods().map(|it| format!("{it:?}")).collect::<Vec<_>>().join(" ")
        });
        let failures = volumes.iter().filter_map(|volume| Some(volume.failure.clone()?.text));
        (methods, failures.collect::<Vec<_>>().join("\n"))
    }
}

/// Formats the two volumes once.
fn template() -> Fixture {
    require::tools(&["busybox", "clevis-luks-bind", "jose", "lz4", "objcopy", "xz", "zstd"]);
    let rig = Fixture::new();
    let mut shell = Command::new("bash");
    shell.arg("-ec").arg(format!("{FUNCTIONS}\nformat_volumes")).current_dir(rig.dir.path());
    assert_success(&shell.output().unwrap());
    rig
}

#[tokio::test]
async fn unlock_methods_are_reported_as_they_were_found_to_be() {
    let rig = &template();
    let cases = toml::from_str::<Cases>(CASES).unwrap().case;
    let check = async |(number, case): (usize, Case)| {
        let laptop = Laptop::new(rig, &number.to_string(), CRYPTSETUP.into(), USUAL_TIMEOUT);
        laptop.run(&format!("install_system\n{}", case.script)).await;
        let (methods, failures) = laptop.report().await;
        let expected = [case.root, case.home].map(|it| it.unwrap_or_else(|| "Password".to_owned()));
        let has_text = case.text.map_or(failures.is_empty(), |text| failures.contains(&text));
        (methods != expected || !has_text).then(|| format!("{}: {methods:?} {failures}", case.name))
    };
    let results = futures::stream::iter(cases.into_iter().enumerate()).map(check);
    let results: Vec<_> = results.buffer_unordered(4).collect().await;
    let wrong: Vec<_> = results.into_iter().flatten().collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[tokio::test]
async fn each_key_is_tested_once_per_slot_and_a_change_is_noticed() {
    let rig = template();
    let mut laptop =
        Laptop::new(&rig, "laptop", rig.path("laptop/counting-cryptsetup"), USUAL_TIMEOUT);
    let script =
        "install_system; count_tests; cp ../root.key etc/k; root /etc/k; initrd gzip etc/k";
    laptop.run(script).await;
    let tests = || std::fs::read_to_string(rig.path("laptop/tests")).unwrap().lines().count();
    assert_eq!(laptop.report().await.0[0], "Password ExposedKey");
    let first = tests();
    laptop.restart();
    assert_eq!(laptop.report().await.0[0], "Password ExposedKey");
    assert_eq!(tests(), first);
    laptop.run("initrd gzip").await;
    assert_eq!(laptop.report().await.0[0], "Password ExposedKey", "the old image can be recovered");
    laptop
        .run("cryptsetup luksKillSlot -q dev/vda 0 </dev/null; touch e; add_key vda root e")
        .await;
    assert_eq!(laptop.report().await.0[0], "ExposedKey KnownPassword");
}

#[tokio::test]
async fn key_test_that_hangs_is_reported_and_not_repeated_in_the_next_round() {
    let rig = template();
    let program = rig.path("laptop/counting-cryptsetup");
    let laptop = Laptop::new(&rig, "laptop", program, Duration::from_secs(5));
    laptop.run("install_system; count_tests; touch hang").await;
    for _ in 0..2 {
        let (methods, failures) = laptop.report().await;
        assert_eq!(methods, ["Password Other", "Password"]);
        assert!(failures.contains("key slot 0 has timed out"), "{failures}");
        assert_eq!(std::fs::read_to_string(laptop.root.join("tests")).unwrap().lines().count(), 4);
    }
}

#[tokio::test]
async fn deleted_key_stays_exposed_until_its_slot_is_removed_unless_it_was_on_a_stick() {
    let rig = template();
    let on_stick =
        "echo 1 >sys/class/block/vdd/removable; mount_vdd /s; cp ../root.key s/k; root /s/k";
    for (name, script, later) in [
        ("file", "cp ../root.key boot/k; root /boot/k", "Password ExposedKey"),
        ("untested", "root /k:LABEL=KEYS", "Password ExposedKey"),
        ("stick", on_stick, "Password"),
    ] {
        let mut laptop = Laptop::new(&rig, name, CRYPTSETUP.into(), USUAL_TIMEOUT);
        laptop.run(&format!("install_system; {script}")).await;
        assert_eq!(laptop.report().await.0[0], "Password ExposedKey", "{name}");
        laptop.run("rm -f boot/k s/k etc/crypttab").await;
        laptop.restart();
        assert_eq!(laptop.report().await.0[0], later, "{name}");
        laptop.run("cryptsetup luksKillSlot -q dev/vda 1 </dev/null").await;
        assert_eq!(laptop.report().await.0[0], "Password", "{name}");
    }
}

#[tokio::test]
async fn key_test_has_the_lowest_priority_and_is_not_repeated_while_memory_is_short() {
    let rig = template();
    let mut laptop =
        Laptop::new(&rig, "laptop", rig.path("laptop/counting-cryptsetup"), USUAL_TIMEOUT);
    laptop.options.examination_niceness = Luks2Options::default().examination_niceness;
    laptop.restart();
    laptop.run("install_system; count_tests; touch short").await;
    for _ in 0..2 {
        assert_eq!(laptop.report().await.0, ["Password Other"; 2]);
        assert_eq!(std::fs::read_to_string(laptop.root.join("tests")).unwrap(), "19\n".repeat(4));
    }
}
