//! Linux: LUKS2 volumes, a socket, systemd, and the files by which the kernel says what machine this is.

mod at_start;
mod notify;
mod socket;

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

pub(super) use self::at_start::{has_secure_boot, mounted_at_start};
pub(super) use self::notify::notify;
pub(super) use self::socket::{Listener, Stream, connect, listen, may_command, remove};
use holdfast_client::console::Done;

use super::config::Config;
use super::luks2::{Luks2, Luks2Options};
use super::machine::Facts;
use super::unlocks::{SystemUnlocks, UnlockOptions};
use super::volume::Volume;
pub(super) use holdfast_client::console::Stop;
use holdfast_core::domain::{ProtectorKind, VolumeId};
use holdfast_core::fs::parent;
use holdfast_core::telemetry::{self, TelemetryError};

pub(super) const CONFIG: &str = "/etc/holdfast/agent.toml";
pub(super) const STATE_DIR: &str = "/var/lib/holdfast-agent";
pub(super) const SOCKET: &str = "/run/holdfast-agent/agent.sock";
pub(super) const COMMANDER: &str = "root";
pub(super) const START: &str = "systemctl start holdfast-agent";
pub(super) const KEYS: ProtectorKind = ProtectorKind::Luks2RecoveryKey;
pub(super) const VOLUME: &str = "an absolute path";
pub(super) const ASKS_FOR_SECRETS: bool = true;

/// Where the system has names for devices that stay theirs.
const LASTING: [&str; 2] = ["/dev/disk/by-partuuid", "/dev/disk/by-id"];
/// Kinds of chassis that are carried about (SMBIOS 3.7, "System Enclosure or Chassis Types"): portables, laptops, notebooks, hand-helds,
/// sub-notebooks, tablets, convertibles and detachables.
const PORTABLE: [&str; 8] = ["8", "9", "10", "11", "14", "30", "31", "32"];
/// Largest file of the system that is read, in bytes.
const FILE_BYTES: usize = 64 * 1024;

pub(super) type Provider = Luks2;
pub(super) type DayToDay = SystemUnlocks;

pub(super) fn provider(config: &Config) -> Provider {
    Luks2::new(Luks2Options {
        program: config.luks2.cryptsetup.clone(),
        work_dir: config.state_dir.join("luks2"),
        run_dir: parent(&config.socket).join("luks2"),
        files: config.volumes.iter().filter(|path| path.is_file()).cloned().collect(),
        tpm2_device: config.keys.tpm2_device.clone(),
        ..Luks2Options::default()
    })
}

pub(super) fn day_to_day(config: &Config) -> DayToDay {
    SystemUnlocks::new(UnlockOptions {
        directory: config.state_dir.join("unlocks"),
        seal_with: config.keys.seal_with,
        tpm2_device: config.keys.tpm2_device.clone(),
        ..UnlockOptions::default()
    })
}

/// Runs the agent as systemd starts it, or a person.
pub(super) fn host(work: impl FnOnce() -> Done) -> Done {
    work()
}

pub(super) fn start_log(config: &Config, level: &str) -> Result<(), TelemetryError> {
    telemetry::init(config.log.format, level, "")
}

pub(super) fn names_volume(path: &Path) -> bool {
    path.is_absolute()
}

pub(super) fn volume_path(path: &Path) -> io::Result<PathBuf> {
    path.canonicalize()
}

/// A file keeps its name; of a device, a link that always leads to it.
pub(super) fn lasting_name(path: &Path, _: Option<VolumeId>) -> Option<PathBuf> {
    if path.is_file() {
        return Some(path.to_owned());
    }
    LASTING.iter().find_map(|dir| {
        let links = std::fs::read_dir(dir).ok()?.filter_map(Result::ok);
        links.map(|link| link.path()).find(|link| link.canonicalize().is_ok_and(|to| to == path))
    })
}

pub(super) fn path_of(name: &Path, _: &[Volume]) -> Option<PathBuf> {
    name.canonicalize().ok()
}

/// The file that a loop device shows.
pub(super) fn file_of(device: &Path) -> Option<PathBuf> {
    let about = Path::new("/sys/class/block").join(device.strip_prefix("/dev").ok()?);
    let mut file = std::fs::read(about.join("loop/backing_file")).ok()?;
    file.pop_if(|last| *last == b'\n');
    Some(OsString::from_vec(file).into())
}

/// MBAM, whose policy is what Windows has to tell of, never ran here.
pub(super) async fn notice() -> io::Result<Option<String>> {
    Ok(None)
}

pub(super) fn machine() -> io::Result<Facts> {
    Ok(machine_at(Path::new("/")))
}

/// The same of a system whose files lie below this directory.
pub(super) fn machine_at(root: &Path) -> Facts {
    let release = std::fs::read_to_string(root.join("etc/os-release")).unwrap_or_default();
    let pretty = release.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    let firmware = |name: &str| line(root, &format!("sys/class/dmi/id/{name}"));
    Facts {
        firmware_id: firmware("product_uuid"),
        system_id: line(root, "etc/machine-id"),
        host_name: line(root, "proc/sys/kernel/hostname"),
        operating_system: pretty.map(|name| name.trim_matches('"').to_owned()),
        manufacturer: firmware("sys_vendor"),
        model: firmware("product_name"),
        has_tpm: Some(root.join("sys/class/tpm/tpm0").exists()),
        is_portable: firmware("chassis_type").map(|kind| PORTABLE.contains(&kind.as_str())),
    }
}

/// The first line of a file of the system, if there is anything in it.
fn line(root: &Path, path: &str) -> Option<String> {
    let text = std::fs::read(root.join(path)).ok()?;
    let text = String::from_utf8_lossy(text.get(..FILE_BYTES).unwrap_or(&text)).into_owned();
    text.lines().next().map(|line| line.trim().to_owned()).filter(|line| !line.is_empty())
}
