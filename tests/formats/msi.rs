//! Checks the tables of the agent's MSI. Wine installs packages that Windows would reject, such as
//! one with a deferred action outside the transaction, so an installation under Wine is not enough.

use std::path::Path;
use std::process::{Command, Output};

use tempfile::TempDir;

use crate::{exit, require, write};

const FILES: [&str; 4] =
    ["holdfast-agent.exe", "holdfast-agentw.exe", "LICENSE.txt", "THIRD-PARTY-NOTICES.txt"];

/// Builds `agent.msi` from placeholder files in a new directory.
fn build(version: &str) -> (TempDir, Output) {
    let dir = tempfile::tempdir().unwrap();
    for name in FILES {
        write(&dir.path().join(name), name);
    }
    let mut script = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/windows/msi"));
    script.arg(dir.path()).arg(version).arg(dir.path().join("agent.msi"));
    let output = script.env_remove("WINDOWS_SIGN_OPTIONS").output().unwrap();
    (dir, output)
}

/// The MSI of version 1.2.3.
struct Package(TempDir);

impl Package {
    fn new() -> Self {
        require::tools(&["wixl", "msiinfo"]);
        let (dir, output) = build("1.2.3");
        // wixl exits with 0 after it has dropped an element, and only prints a warning.
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
        Self(dir)
    }

    fn rows(&self, table: &str) -> Vec<Vec<String>> {
        let mut export = Command::new("msiinfo");
        let output = export.arg("export").arg(self.0.path().join("agent.msi")).arg(table).output();
        let text = String::from_utf8(output.unwrap().stdout).unwrap();
        // The column names, their types and the primary key precede the rows.
        text.lines().skip(3).map(|row| row.split('\t').map(str::to_owned).collect()).collect()
    }

    /// Returns the first row of a table that has a cell with this text.
    fn row(&self, table: &str, cell: &str) -> Vec<String> {
        let row = self.rows(table).into_iter().find(|row| row.iter().any(|found| found == cell));
        row.unwrap_or_else(|| panic!("{table} has no row with {cell}"))
    }
}

#[test]
fn msi_checks_before_it_changes_anything_and_defers_changes_to_the_transaction() {
    let msi = Package::new();
    let order = [
        "FindRelatedProducts",
        "LaunchConditions",
        "CostFinalize",
        "CheckProperties",
        "InstallInitialize",
        "RemoveExistingProducts",
        "ProcessComponents",
        "StopServices",
        "InstallFiles",
        "WriteRegistryValues",
        "InstallServices",
        "ConfigureService",
        "ApplyProperties",
        "StartServices",
        "InstallFinalize",
    ];
    let step = |action| msi.row("InstallExecuteSequence", action);
    let numbers = order.map(|action| step(action)[2].parse::<u32>().unwrap());
    assert!(numbers.is_sorted_by(|a, b| a < b), "{numbers:?}");
    assert_eq!(step("RemoveExistingProducts")[2], "1501", "a failed upgrade is rolled back");
    // Type 2 runs a program from the Binary table. Type 3074 does so deferred and as SYSTEM.
    assert_eq!(msi.row("CustomAction", "CheckProperties")[1..3], ["2", "Actions"]);
    for action in ["ConfigureService", "ApplyProperties"] {
        assert_eq!(msi.row("CustomAction", action)[1..3], ["3074", "Actions"]);
    }
    for action in msi.rows("CustomAction") {
        let condition = &msi.row("InstallExecuteSequence", &action[0])[1];
        let is_safe = !action[3].contains('[') || condition == "NOT Installed";
        assert!(is_safe, "a repair by any user would pass properties to {action:?}");
    }
}

#[test]
fn msi_replaces_older_and_equal_versions_and_refuses_newer_ones() {
    let msi = Package::new();
    let code = "{6B0E5F0C-58A3-4C0B-9D57-2E41C7A9F3D8}";
    assert_eq!(msi.row("Property", "UpgradeCode")[1], code, "this code must never change");
    // The attributes 512 include the maximum, and 2 only detects.
    assert_eq!(msi.row("Upgrade", "OLDER_VERSIONS")[..5], [code, "", "1.2.3", "", "512"]);
    assert_eq!(msi.row("Upgrade", "NEWER_VERSIONS")[..5], [code, "1.2.3", "", "", "2"]);
    assert!(msi.row("LaunchCondition", "NOT NEWER_VERSIONS")[1].contains("remove it first"));
    let secure = &msi.row("Property", "SecureCustomProperties")[1];
    assert_eq!(secure, "OLDER_VERSIONS;NEWER_VERSIONS;SETUPFILE;VOLUMES");
    assert_eq!(msi.row("Property", "REBOOT")[1], "ReallySuppress");
    for program in ["Agent", "WindowlessAgent"] {
        assert_eq!(msi.row("File", program)[4], "1.2.3.0");
        assert!(msi.rows("MsiFileHash").iter().all(|row| row[0] != program));
    }
}

#[test]
fn msi_installs_for_the_machine_and_owns_nothing_in_the_state_directory() {
    let msi = Package::new();
    assert_eq!(msi.row("Property", "ALLUSERS")[1], "1");
    for component in msi.rows("Component") {
        assert_eq!(component[2..4], ["InstallDir", "256"], "64-bit, in Program Files");
    }
    assert_eq!(msi.row("Directory", "InstallDir")[1], "ProgramFiles64Folder");
    assert!(msi.rows("RemoveFile").is_empty());
    // The service has its own process, starts automatically, and runs as SYSTEM.
    let service = msi.row("ServiceInstall", "holdfast-agent");
    assert_eq!(service[3..11], ["16", "2", "1", "", "", "", "", "run"]);
    // The service is started on installation, stopped before any change, and deleted on removal.
    assert_eq!(msi.row("ServiceControl", "holdfast-agent")[2], "163");
    let logon = msi.row("Registry", "Holdfast");
    assert!(logon[2].starts_with(r"SOFTWARE\Microsoft\Windows\CurrentVersion\Run"));
    assert_eq!(logon[4], r#""[InstallDir]holdfast-agentw.exe" prompt --watch"#);
    assert_eq!(msi.row("Registry", "EventMessageFile")[4], "[InstallDir]holdfast-agent.exe");
}

#[test]
fn msi_check_finds_what_msitools_accepts() {
    for (change, problem) in [
        (
            "INSERT INTO Upgrade (UpgradeCode, VersionMin, Attributes, ActionProperty) VALUES ('{6B0E5F0C-58A3-4C0B-9D57-2E41C7A9F3D8}', '0.0.0', 768, 'OLDER_VERSIONS')",
            "Upgrade: the rows are not in key order",
        ),
        ("DELETE FROM CustomAction WHERE Type = 2", "CheckProperties does not exist"),
        ("UPDATE File SET Sequence = 9 WHERE File = 'Agent'", "the cabinet has"),
    ] {
        let msi = Package::new();
        let file = msi.0.path().join("agent.msi");
        assert!(
            Command::new("msibuild").arg(&file).args(["-q", change]).status().unwrap().success()
        );
        let check = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/windows/check-msi");
        let output = Command::new(check).arg(file).output().unwrap();
        let found = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && found.contains(problem), "{found}");
    }
}

#[test]
fn msi_is_not_built_with_a_version_that_windows_cannot_compare() {
    for version in ["1.2", "1.2.3.4", "1.2.3-rc1", "256.0.0", "1.256.0", "1.0.65536"] {
        let (dir, output) = build(version);
        assert_eq!(output.status.code(), Some(exit::USAGE), "{version}");
        assert!(!dir.path().join("agent.msi").exists());
    }
}
