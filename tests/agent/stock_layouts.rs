//! The verdict on the layouts of stock installations, and on data that the system has not mounted.
//!
//! Unlike the captures of `layouts`, these layouts are written by hand, from the installers'
//! sources and public reports. `zpool` and `zfs` are scripts. LUKS headers and `blkid` are real.

use std::fmt::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use holdfast_agent::providers::luks2::{Luks2, Luks2Options};
use holdfast_agent::volume::{Volume, VolumeProvider as _};
use holdfast_core::fs::private::replace_private;
use holdfast_proto::v1;

use crate::fixture::{
    CRYPTSETUP, Fixture, PASSPHRASE, assert_success, cryptsetup, new_key, new_name, options,
    path_str,
};
use crate::layouts::{judge, recreate, report};
use crate::require;

const INTERNAL: &str = "pci0000:00/0000:00:06.0/nvme/nvme0";
const USB: &str = "pci0000:00/0000:00:14.0/usb2/2-1/2-1:1.0/host0/target0:0:0/0:0:0:0/block";
const LUKS2: &str = "crypto_LUKS 2 aes-xts-plain64";
const SYSTEM: &str = "/ OperatingSystem Encrypted";
const KEYSTORE: &str = "file:///run/keystore/rpool/system.key";

/// Builds the text of a capture.
#[derive(Clone, Default)]
struct Layout {
    text: String,
    devices: Vec<String>,
}

impl Layout {
    fn line(mut self, line: &str) -> Self {
        writeln!(self.text, "{line}").unwrap();
        self
    }

    fn device(mut self, parent: &str, name: &str, content: &str) -> Self {
        let directory = format!("devices/{parent}/{name}");
        let number = self.devices.len();
        self.devices.push(name.to_owned());
        self.line(&format!(
            "sys/class/block/{name} -> ../../{directory}\nsys/{directory}/dev: 8:{number}\n\
             sys/{directory}/size: 8192\nsys/{directory}/removable: 0\ndev/{name} is {content}"
        ))
    }

    fn disk(self, name: &str, content: &str) -> Self {
        self.device(INTERNAL, name, content)
    }

    fn mapping(self, name: &str, uuid: &str, below: &str) -> Self {
        self.device("virtual/block", name, "other").line(&format!(
            "sys/class/block/{name}/dm/uuid: {uuid}\nsys/class/block/{name}/slaves/{below}:\n\
             sys/class/block/{below}/holders/{name}:"
        ))
    }

    /// Adds a LUKS2 volume on `luks` that is unlocked as `dm-0`.
    fn encrypted() -> Self {
        Self::default().disk("luks", LUKS2).mapping("dm-0", "CRYPT-LUKS2-1-root", "luks")
    }

    fn mount_in(self, process: u32, point: &str, kind: &str, source: &str) -> Self {
        let id = self.text.len();
        let device = self.devices.iter().position(|name| source == format!("/dev/{name}"));
        let number = device.map_or(format!("0:{id}"), |number| format!("8:{number}"));
        self.line(&format!(
            "proc/{process}/mountinfo: {id} 1 {number} / {point} rw - {kind} {source} rw"
        ))
    }

    fn mount(self, point: &str, kind: &str, source: &str) -> Self {
        self.mount_in(1, point, kind, source)
    }

    /// Adds what `zpool list` and `zfs list` print for a pool, with spaces in place of tabs.
    fn pool(mut self, name: &str, devices: &[&str], datasets: &[&str]) -> Self {
        self = self.line(&format!("pools/{name}.zpool: {name}\t19G\t3.9G\t15G\t-\tONLINE\t-"));
        for device in devices {
            self = self.line(&format!("pools/{name}.zpool: \t{device}\t19G\t-\t-\t-\tONLINE"));
        }
        datasets.iter().fold(self, |layout, dataset| {
            layout.line(&format!("pools/{name}.zfs: {}", dataset.replace(' ', "\t")))
        })
    }

    fn replace(self, from: &str, to: &str) -> Self {
        assert!(self.text.contains(from), "{from}");
        Self { text: self.text.replace(from, to), ..self }
    }

    fn build(&self) -> Replay {
        let rig = Fixture::new();
        let root = rig.path("root");
        let kernel = recreate(&root, &self.text);
        std::fs::create_dir_all(root.join("proc/self")).unwrap();
        std::fs::File::create(root.join("proc/self/mountinfo")).unwrap();
        for program in ["zpool", "zfs"] {
            let link = root.join("usr/sbin").join(program);
            let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/agent/fake-zfs.sh");
            std::os::unix::fs::symlink(script, link).unwrap();
        }
        let crypttab = root.join("etc/crypttab");
        let usual = options(&root, CRYPTSETUP.into());
        Replay { provider: Luks2::new(Luks2Options { kernel, crypttab, ..usual }), root, _rig: rig }
    }
}

struct Replay {
    provider: Luks2,
    root: PathBuf,
    _rig: Fixture,
}

impl Replay {
    fn device(&self, name: &str) -> PathBuf {
        self.root.join("dev").join(name)
    }

    /// Asserts the reported volumes and the names of the devices that are managed by default.
    async fn assert(&self, name: &str, reported: &[&str], managed: &[&str]) -> Vec<Volume> {
        let volumes = self.provider.discover().await.unwrap();
        assert_eq!(judge(&volumes).1, reported, "{name}: {volumes:#?}");
        let managed: Vec<_> = managed.iter().map(|name| self.device(name)).collect();
        assert_eq!(self.provider.system_volumes(&volumes), managed, "{name}");
        for volume in report(&volumes) {
            let is_unknown = volume.encryption_state() == v1::EncryptionState::Unknown;
            assert!(!is_unknown || volume.failure.is_some(), "{name}: no reason in {volume:?}");
        }
        volumes
    }
}

#[tokio::test]
async fn stock_installations_have_an_encrypted_and_managed_system_volume() {
    let base = Layout::encrypted;
    let silverblue = (base().disk("boot", "ext4").mount("/", "overlay", "composefs"))
        .line("sys/fs/btrfs/1/devices/dm-0:")
        .mount("/etc", "btrfs", "/dev/dm-0")
        .mount("/sysroot", "btrfs", "/dev/dm-0")
        .mount("/var/home", "btrfs", "/dev/dm-0")
        .mount("/boot", "ext4", "/dev/boot")
        .mount("/sysroot/boot", "ext4", "/dev/boot");
    let pop_os = (base().mapping("dm-1", "LVM-root", "dm-0").mount("/", "ext4", "/dev/dm-1"))
        .disk("recovery", "vfat")
        .mount("/recovery", "vfat", "/dev/recovery")
        .disk("swap", "swap")
        .mapping("dm-2", "CRYPT-PLAIN-cryptswap", "swap")
        .line("sys/class/block/dm-2/dm/name: cryptswap")
        .line("proc/swaps: Filename Type\nproc/swaps: /dev/dm-2 partition")
        .line("etc/crypttab: cryptswap UUID=1 /dev/urandom swap,plain,offset=1024");
    let opensuse = (base().line("sys/fs/btrfs/1/devices/dm-0:").mount("/", "btrfs", "/dev/dm-0"))
        .mount("/.snapshots", "btrfs", "/dev/dm-0")
        .mount("/boot/grub2/x86_64-efi", "btrfs", "/dev/dm-0");
    let verity = (base().disk("image", "ext4").mapping("dm-1", "CRYPT-VERITY-1-root", "image"))
        .mount("/", "ext4", "/dev/dm-1")
        .mount("/var", "ext4", "/dev/dm-0");
    let erofs = base().disk("image", "erofs").mount("/", "erofs", "/dev/image");
    let overlay = (base().mount("/", "overlay", "overlayroot"))
        .replace("overlayroot rw", "overlayroot rw,upperdir=/media/root-rw/overlay")
        .mount("/media/root-rw", "ext4", "/dev/dm-0");
    let in_memory = (base().mount("/", "overlay", "overlayroot"))
        .replace(
            "overlayroot rw",
            "overlayroot rw,lowerdir=/media/root-ro,upperdir=/media/root-rw/o",
        )
        .mount("/media/root-ro", "ext4", "/dev/dm-0")
        .mount("/media/root-rw", "tmpfs", "tmpfs-root");
    let stratis = (base().mapping("dm-1", "stratis-1-private-thinpool", "dm-0"))
        .mapping("dm-2", "stratis-1-thin-fs", "dm-1")
        .mount("/", "xfs", "/dev/dm-2");
    let xbootldr = (base().mount("/", "ext4", "/dev/dm-0").disk("esp", "vfat").disk("x", "vfat"))
        .mount("/efi", "vfat", "/dev/esp")
        .mount("/boot", "vfat", "/dev/x");
    let bcachefs = base().line("sys/fs/bcachefs/1/dev-0/block -> ../../../../class/block/dm-0");
    for (name, layout) in [
        ("Silverblue", silverblue),
        ("Pop!_OS", pop_os.clone()),
        ("openSUSE", opensuse),
        ("NixOS", base().mount("/", "tmpfs", "none").mount("/nix", "ext4", "/dev/dm-0")),
        ("dm-verity", verity),
        ("erofs", erofs.mount("/var", "xfs", "/dev/dm-0")),
        ("overlayroot", overlay),
        ("overlayroot in memory", in_memory),
        ("Stratis", stratis),
        ("Arch with XBOOTLDR", xbootldr),
        ("bcachefs", bcachefs.mount("/", "bcachefs", "/dev/dm-0")),
    ] {
        layout.build().assert(name, &[SYSTEM], &["luks"]).await;
    }
    let data = pop_os.replace("- vfat", "- ext4").build();
    data.assert("data", &[SYSTEM, "/recovery FixedData NotEncrypted"], &["luks"]).await;
}

#[tokio::test]
async fn root_without_a_disk_is_judged_by_its_state_or_is_unknown() {
    let overlay = Layout::encrypted().disk("plain", "ext4").mount("/", "overlay", "composefs");
    let plain = overlay.clone().mount("/sysroot", "ext4", "/dev/plain");
    let reported = ["/ OperatingSystem NotEncrypted", "/var FixedData Encrypted"];
    plain.mount("/var", "ext4", "/dev/dm-0").build().assert("plain", &reported, &["luks"]).await;
    let reported = ["/ OperatingSystem Unknown", "/data FixedData Encrypted"];
    overlay.mount("/data", "ext4", "/dev/dm-0").build().assert("none", &reported, &["luks"]).await;
}

#[tokio::test]
async fn container_or_image_counts_only_if_the_system_uses_it() {
    let system = || Layout::encrypted().mount("/", "ext4", "/dev/dm-0");
    let attached = (system().device("virtual/block", "loop0", LUKS2))
        .line("sys/class/block/loop0/loop/backing_file: /home/alice.img");
    let open = |at| {
        attached.clone().mapping("dm-1", "CRYPT-LUKS2-2-c", "loop0").mount(at, "ext4", "/dev/dm-1")
    };
    let served = |content| system().device("virtual/block", "nbd0", content);
    for (name, layout) in [
        ("locked image", attached.clone()),
        ("container", open("/home/alice/vault")),
        (
            "container without a header",
            open("/media/a").replace(&format!("loop0 is {LUKS2}"), "loop0 is other"),
        ),
        ("qemu-nbd", served("ext4").mount("/mnt", "ext4", "/dev/nbd0")),
        ("qemu-nbd with LUKS2", served(LUKS2)),
    ] {
        layout.build().assert(name, &[SYSTEM], &["luks"]).await;
    }
    let reported = [SYSTEM, "/home/alice FixedData Encrypted"];
    open("/home/alice").build().assert("homed", &reported, &["loop0", "luks"]).await;
}

#[tokio::test]
async fn windows_partition_does_not_count_while_bitlocker_protects_it() {
    let images = require::file("bitlk/bitlk-images");
    let replay =
        Layout::encrypted().mount("/", "ext4", "/dev/dm-0").disk("windows", "other").build();
    for (image, volumes) in
        [("aes-xts-128", 1), ("aes-xts-128-eow", 1), ("clearkey-aes-cbc-128", 2)]
    {
        std::fs::remove_file(replay.device("windows")).unwrap();
        let image = images.join(format!("bitlk-{image}.img")).canonicalize().unwrap();
        std::os::unix::fs::symlink(&image, replay.device("windows")).unwrap();
        assert_eq!(report(&replay.provider.discover().await.unwrap()).len(), volumes, "{image:?}");
    }
}

/// Returns the layout that Ubuntu's installer creates for encrypted ZFS.
fn ubuntu_zfs() -> Layout {
    let root = format!("rpool filesystem 196608 rpool {KEYSTORE}");
    let datasets = [
        root.as_str(),
        "rpool/ROOT/ubuntu filesystem 3049426944 rpool none",
        "rpool/keystore volume 17301504 - none",
    ];
    let boot =
        ["bpool/BOOT/old filesystem 102760448 - none", "bpool/BOOT/u filesystem 102760448 - none"];
    (Layout::default().disk("p2", "zfs_member").disk("p4", "zfs_member"))
        .device("virtual/block", "zd0", LUKS2)
        .mapping("dm-0", "CRYPT-LUKS2-1-keystore-rpool", "zd0")
        .line("dev/zvol/rpool/keystore -> ../../zd0\nrun/keystore/rpool/system.key: key")
        .mount("/run/keystore/rpool", "ext4", "/dev/dm-0")
        .mount("/", "zfs", "rpool/ROOT/ubuntu")
        .mount("/boot", "zfs", "bpool/BOOT/u")
        .pool("rpool", &["/dev/p4"], &datasets)
        .pool("bpool", &["/dev/p2"], &boot)
}

#[tokio::test]
async fn native_zfs_encryption_is_as_safe_as_the_volume_of_its_key_file() {
    ubuntu_zfs().build().assert("stock", &[SYSTEM], &["zd0"]).await;
    let unknown = ["/ OperatingSystem Unknown", "/run/keystore/rpool FixedData Encrypted"];
    for location in ["prompt", "file:///missing", "file:///inside"] {
        let layout = ubuntu_zfs().line("inside: key").replace(KEYSTORE, location);
        layout.build().assert(location, &unknown, &["zd0"]).await;
    }
    let on_boot = ubuntu_zfs().line("boot/key: key\netc/key -> ../boot/key");
    let reported = ["/ OperatingSystem NotEncrypted", "/run/keystore/rpool FixedData Encrypted"];
    on_boot.replace(KEYSTORE, "file:///etc/key").build().assert("boot", &reported, &["zd0"]).await;
    let clear = ubuntu_zfs().line("pools/rpool.zfs: rpool/old\tfilesystem\t9000000\t-\tnone");
    let reported = [SYSTEM, "[UNMOUNTED] rpool/old FixedData NotEncrypted"];
    clear.build().assert("unencrypted dataset", &reported, &["zd0"]).await;
}

#[tokio::test]
async fn zfs_pool_is_encrypted_if_every_device_is() {
    let on = |devices: &[&str]| {
        let layout = Layout::encrypted().disk("plain", "other").mount("/", "zfs", "tank/root");
        layout.pool("tank", devices, &["tank/root filesystem 9000000 - none"]).build()
    };
    on(&["/dev/dm-0"]).assert("on LUKS2", &[SYSTEM], &["luks"]).await;
    let cached = on(&["mirror-0", "/dev/dm-0", "cache", "/dev/plain"]);
    cached.assert("cache", &[SYSTEM, "/ OperatingSystem NotEncrypted"], &["luks"]).await;
    let degraded = on(&["/dev/dm-0", "1259039893554366867"]);
    let hung = on(&["/dev/dm-0"]);
    // The script blocks on this FIFO as zpool does on a suspended pool.
    let fifo = hung.root.join("pools/tank.zpool");
    std::fs::remove_file(&fifo).unwrap();
    assert_success(&Command::new("mkfifo").arg(&fifo).output().unwrap());
    for replay in [&degraded, &hung] {
        let volume = format!("{} FixedData Encrypted", replay.device("luks").display());
        replay.assert("unreadable", &["/ OperatingSystem Unknown", &volume], &["luks"]).await;
    }
    drop(std::fs::File::create(&fifo).unwrap());
}

#[tokio::test]
async fn external_disk_is_removable_unless_it_holds_the_system() {
    let system = || Layout::encrypted().mount("/", "ext4", "/dev/dm-0");
    let thunderbolt = "pci0000:00/0000:00:07.0/0000:03:00.0";
    let card = "pci0000:00/0000:00:1c.0/mmc_host/mmc0/mmc0:aaaa";
    for (parent, attribute, kind) in [
        (USB, "speed: 5000", "RemovableData"),
        (thunderbolt, "removable: removable", "RemovableData"),
        (card, "type: SD", "RemovableData"),
        (card, "type: MMC", "FixedData"),
    ] {
        let layout = (system().device(parent, "sda", "LVM2_member"))
            .line(&format!("sys/devices/{parent}/{attribute}"))
            .mapping("dm-1", "LVM-data", "sda");
        let reported = format!("/mnt {kind} NotEncrypted");
        let replay = layout.mount("/mnt", "ext4", "/dev/dm-1").build();
        replay.assert(parent, &[SYSTEM, &reported], &["luks"]).await;
    }
    let home = system().device(USB, "sda", "ext4").mount("/home", "ext4", "/dev/sda");
    home.build().assert("home", &[SYSTEM, "/home FixedData NotEncrypted"], &["luks"]).await;
}

#[tokio::test]
async fn mount_point_in_another_namespace_passes_for_neither_root_nor_boot() {
    for point in ["/", "/boot"] {
        let layout = (Layout::encrypted().mount("/", "ext4", "/dev/dm-0").disk("plain", "ext4"))
            .mount_in(4242, "/host", "ext4", "/dev/dm-0")
            .mount_in(4242, "/fuse", "fuse.any", "name")
            .mount_in(4242, "/unplugged", "ext4", "/dev/gone")
            .mount_in(4242, point, "ext4", "/dev/plain");
        let reported = format!("[NAMESPACE] {point} FixedData NotEncrypted");
        layout.build().assert(point, &[SYSTEM, &reported], &["luks"]).await;
    }
}

#[tokio::test]
async fn real_mount_in_another_namespace_is_found() {
    require::root();
    let rig = Fixture::new();
    let file = rig.ext4("volume", 16);
    let point = rig.path("point");
    std::fs::create_dir(&point).unwrap();
    // The namespace, and with it the loop device, ends when standard input is closed.
    let script = r#"mount -o loop "$0" "$1" && echo && read -r line"#;
    let mut holder = Command::new("unshare");
    holder.args(["--mount", "sh", "-c", script]).args([&file, &point]);
    let mut holder = holder.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    std::io::Read::read_exact(holder.stdout.as_mut().unwrap(), &mut [0]).unwrap();
    let volumes = rig.provider.discover().await.unwrap();
    holder.wait().unwrap();
    let expected = format!("[NAMESPACE] {} FixedData NotEncrypted", point.display());
    assert!(judge(&volumes).1.contains(&expected), "{volumes:#?}");
}

#[tokio::test]
async fn unmounted_data_is_reported_unless_it_is_a_boot_partition() {
    const UUID: &str = "11111111-2222-4333-8444-555555555555";
    let layout = Layout::encrypted().mount("/", "ext4", "/dev/dm-0").disk("old", "other");
    let replay = layout.disk("empty", "other").build();
    for (program, content) in [("/usr/sbin/mkfs.ext4", "ext4"), ("/usr/sbin/mkswap", "swap")] {
        let mut format = Command::new(program);
        assert_success(&format.args(["-U", UUID]).arg(replay.device("old")).output().unwrap());
        let reported = format!("[UNMOUNTED] {content} {UUID} FixedData NotEncrypted");
        replay.assert(content, &[SYSTEM, &reported], &["luks"]).await;
    }
    // A file has no partition type, so a script prints the remaining cases.
    std::fs::remove_dir_all(replay.root.join("sys/class/block/empty")).unwrap();
    for (output, reported) in [
        ("echo TYPE=vfat; echo PART_ENTRY_TYPE=c12a7328-f81f-11d2-ba4b-00a0c93ec93b", None),
        ("echo TYPE=erofs", None),
        ("echo TYPE=zfs_member", Some("[UNMOUNTED] zfs_member old FixedData Unknown")),
        ("exit 4", Some("[UNMOUNTED] old FixedData Unknown")),
    ] {
        install_script(&replay.root.join("usr/sbin/blkid"), output);
        let reported: Vec<_> = [SYSTEM].into_iter().chain(reported).collect();
        replay.assert(output, &reported, &["luks"]).await;
    }
}

pub(crate) fn install_script(path: &Path, commands: &str) {
    std::fs::remove_file(path).unwrap();
    // A child writes the file, because a descriptor that another test's fork inherits from this
    // process would make the script busy (ETXTBSY).
    let mut write = Command::new("sh");
    write.args(["-c", r#"printf '#!/bin/sh\n%s\n' "$0" >"$1""#, commands]).arg(path);
    assert_success(&write.output().unwrap());
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
}

#[tokio::test]
async fn calamares_volume_is_encrypted_without_a_key_and_gets_one_after_the_named_conversion() {
    let layout = Layout::encrypted().replace(LUKS2, "crypto_LUKS 1");
    let replay = layout.mount("/", "ext4", "/dev/dm-0").line("etc/crypttab:").build();
    let volumes = replay.assert("LUKS1", &[SYSTEM], &["luks"]).await;
    let [reported] = &report(&volumes)[..] else { panic!("{volumes:?}") };
    let id = &reported.volume_id;
    let remedy = &reported.failure.as_ref().unwrap().text;
    assert!(remedy.ends_with(&format!("convert --type luks2 UUID={id} and then grub-install")));
    assert!(reported.protection_on && reported.recovery_key_ids.is_empty());
    assert_eq!(reported.cipher_strength(), v1::CipherStrength::XtsAes256);

    let device = replay.device("luks");
    let key_file = replay.root.join("crypto_keyfile.bin");
    assert_success(&cryptsetup(&["convert", "-q", "--type", "luks2", path_str(&device)], b""));
    replace_private(&key_file, PASSPHRASE).unwrap();
    let entry = format!("luks-{id} UUID={id} {} luks,keyscript=/bin/cat", key_file.display());
    replace_private(&replay.root.join("etc/crypttab"), entry.as_bytes()).unwrap();
    let secret = replay.provider.find_local_secret(&device).await.unwrap().unwrap();
    let key = new_key();
    let name = new_name(1);
    replay.provider.add_recovery_key(&device, &secret, &key, name).await.unwrap();
    let verification = replay.provider.verify_key(&device, &key, name).await.unwrap();
    assert_eq!(&verification.volume().to_string(), id);
}

#[cfg(feature = "server")]
#[tokio::test]
async fn status_check_fails_for_an_open_volume_outside_crypttab_and_for_untraceable_storage() {
    require::root();
    let machine = crate::commands::Machine::start(&[]).await;
    // The agent finds the node of a device with this name in /dev/shm.
    let node = tempfile::NamedTempFile::new_in("/dev/shm").unwrap();
    std::fs::copy(machine.world.rig.luks2("keystore"), node.path()).unwrap();
    let name = format!("shm!{}", node.path().file_name().unwrap().display());
    let layout = Layout::default().disk(&name, "other").mapping("dm-0", "CRYPT-LUKS2-1-k", &name);
    let sys = recreate(&machine.world.rig.path("root"), &layout.text).sys;
    let run = |args: &str| {
        let script = format!(r#"mount --bind "$0" /sys && exec "$1" --config "$2" -o json {args}"#);
        let mut agent = Command::new("unshare");
        agent.args(["--mount", "sh", "-c", &script]).arg(&sys);
        agent.arg(crate::programs::agent()).arg(&machine.config);
        agent.env("HOLDFAST_AGENT_MANAGE_SYSTEM_VOLUMES", "true").output().unwrap()
    };
    run("report");
    let output = run("status --check");
    assert_eq!(output.status.code(), Some(crate::exit::PARTIAL), "{output:?}");
    let status: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(status["volumes"][0]["path"], path_str(node.path()), "{status}");
    assert_eq!(status["volumes"][0]["status"], "waiting-for-person", "{status}");
    // The replayed sysfs lacks the disk of the host's root file system.
    assert!(status["verdict"]["summary"].to_string().contains("could not determine"), "{status}");
    assert_eq!(status["verdict"]["needs_attention"], true, "{status}");
}
