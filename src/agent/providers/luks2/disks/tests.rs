//! Tests against a fake sysfs, procfs and `/dev` in a temporary directory. `tests/agent/layouts.rs`
//! tests the layouts that were captured from real guests.

use super::*;

struct Machine {
    root: tempfile::TempDir,
}

impl Machine {
    fn new() -> Self {
        let machine = Self { root: tempfile::tempdir().unwrap() };
        machine.put("proc/self/mountinfo", "");
        std::fs::create_dir_all(machine.root.path().join("sys/class/block")).unwrap();
        machine
    }

    fn put(&self, path: &str, text: &str) {
        use std::io::Write as _;
        let path = self.root.path().join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::File::create(path).unwrap().write_all(text.as_bytes()).unwrap();
    }

    /// Creates a device in the sysfs layout. `at` is its path below `sys/devices`.
    fn device(&self, at: &str, numbers: &str, files: &[(&str, &str)]) {
        let name = at.rsplit('/').next().unwrap();
        self.put(&format!("sys/devices/{at}/size"), "204800\n");
        self.put(&format!("sys/devices/{at}/dev"), &format!("{numbers}\n"));
        for (file, text) in files {
            self.put(&format!("sys/devices/{at}/{file}"), &format!("{text}\n"));
        }

        let target = self.root.path().join("sys/devices").join(at);
        // The kernel lists each link between two devices on both of them.
        for holder in files.iter().filter_map(|(file, _)| file.strip_prefix("holders/")) {
            self.put(&format!("sys/devices/{holder}/slaves/{name}"), "");
        }

        let link = self.root.path().join("sys/class/block").join(name);
        std::os::unix::fs::symlink(target, link).unwrap();
        self.put(&format!("dev/{}", name.replace('!', "/")), "");
    }

    fn kernel(&self) -> KernelPaths {
        let at = |directory| self.root.path().canonicalize().unwrap().join(directory);
        KernelPaths { sys: at("sys"), proc: at("proc"), dev: at("dev"), root: at("") }
    }

    fn list(&self) -> Vec<(String, Disk)> {
        let disks = list(&self.kernel(), &[]).unwrap().disks.into_iter();
        let dev = self.kernel().dev;
        disks
            .map(|disk| {
                (disk.path.strip_prefix(&dev).unwrap().to_string_lossy().into_owned(), disk)
            })
            .collect()
    }

    fn names(&self) -> Vec<String> {
        self.list().into_iter().map(|(name, _)| name).collect()
    }
}

#[test]
fn partitions_replace_their_disk_and_inherit_removable() {
    let machine = Machine::new();
    machine.device("sda", "8:0", &[("removable", "1"), ("ro", "0")]);
    machine.device("sda/sda1", "8:1", &[("partition", "1"), ("ro", "1")]);
    machine.device("sda/sda2", "8:2", &[("partition", "2"), ("ro", "0")]);
    machine.device("nvme0n1", "259:0", &[("removable", "0")]);
    machine.device("cciss!c0d0", "104:0", &[]);

    let list = machine.list();
    assert_eq!(machine.names(), ["cciss/c0d0", "nvme0n1", "sda1", "sda2"]);
    let flags: Vec<_> = list.iter().map(|(_, disk)| (disk.removable, disk.read_only)).collect();
    assert_eq!(flags, [(false, false), (false, false), (true, true), (true, false)]);
    assert!(list.iter().all(|(_, disk)| disk.bytes == 100 * 1024 * 1024 && !disk.is_file));
}

#[test]
fn empty_and_non_disk_devices_are_not_listed() {
    let machine = Machine::new();
    for name in ["ram0", "zram0", "sr0", "fd0"] {
        machine.device(name, "1:1", &[]);
    }
    machine.device("loop0", "7:0", &[("size", "0")]);
    machine.device("nvme0c0n1", "", &[("hidden", "1")]);
    machine.device("frame", "9:9", &[]);
    assert_eq!(machine.names(), ["frame"]);
}

#[test]
fn unlocked_volume_has_the_mounts_of_its_unlisted_mapping() {
    let machine = Machine::new();
    machine.device("sda", "8:0", &[("holders/dm-0", "")]);
    machine.device("dm-0", "254:0", &[("dm/uuid", "CRYPT-LUKS2-11111111222233334444-home")]);
    machine.device("sdb", "8:16", &[("holders/dm-1", "")]);
    machine.device("dm-1", "254:1", &[("dm/uuid", "LVM-abc")]);

    let mounts = "22 1 254:0 / /home/two\\040words rw - ext4 /dev/dm-0 rw\n\
                  23 1 254:1 / /srv rw - ext4 /dev/dm-1 rw\n";
    machine.put("proc/self/mountinfo", mounts);

    let list = machine.list();
    assert_eq!(machine.names(), ["dm-1", "sda", "sdb"]);
    let (_, sda) = &list[1];
    assert!(sda.unlocked);
    assert_eq!(sda.mounts, [Path::new("/home/two words")]);

    let (_, sdb) = &list[2];
    assert!(!sdb.unlocked);
    assert_eq!(
        [list[0].1.role, sda.role, sdb.role],
        [Role::Plaintext, Role::Candidate, Role::Internal]
    );
    assert_eq!(sdb.users, ["dm-1 is built on it"]);
    assert_eq!(list[0].1.users, ["mounted on /srv"]);
}

#[test]
fn mounts_are_found_through_encryption_and_lvm_layers() {
    let machine = Machine::new();
    // During an online encryption: sda <- dm-1 and dm-2 (the hotzone) <- dm-0, the unlocked
    // mapping.
    machine.device("sda", "8:0", &[("holders/dm-1", ""), ("holders/dm-2", "")]);
    let between = |name| format!("CRYPT-SUBDEV-11111111222233334444-{name}");
    machine.device("dm-1", "254:1", &[("dm/uuid", &between("overlay")), ("holders/dm-0", "")]);
    machine.device("dm-2", "254:2", &[("dm/uuid", &between("hotzone")), ("holders/dm-1", "")]);
    machine.device("dm-0", "254:0", &[("dm/uuid", "CRYPT-LUKS2-11111111222233334444-home")]);

    // A volume group in an unlocked volume.
    machine.device("sdb", "8:16", &[("holders/dm-3", "")]);
    machine.device("dm-3", "254:3", &[("dm/uuid", "CRYPT-LUKS2-5555-b"), ("holders/dm-4", "")]);
    machine.device("dm-4", "254:4", &[("dm/uuid", "LVM-abc")]);

    let mounts = "22 1 254:0 / /home rw - ext4 /dev/dm-0 rw\n\
                  23 1 254:4 / / rw - ext4 /dev/dm-4 rw\n";
    machine.put("proc/self/mountinfo", mounts);

    let list = machine.list();
    assert_eq!(machine.names(), ["dm-4", "sda", "sdb"]);
    let flags = |disk: &Disk| (disk.unlocked, disk.has_helper_devices, disk.mounts.clone());
    assert_eq!(flags(&list[1].1), (true, true, vec!["/home".into()]));
    assert_eq!(flags(&list[2].1), (true, false, vec!["/".into()]));
}

#[test]
fn swap_counts_as_use() {
    let machine = Machine::new();
    machine.device("sda", "8:0", &[]);
    machine.put("proc/swaps", "Filename Type Size Used Priority\n/dev/sda partition 1 0 -2\n");
    assert_eq!(machine.list()[0].1.users, ["used for swap"]);
}

#[test]
fn file_is_in_use_by_its_loop_devices() {
    let machine = Machine::new();
    let file = machine.root.path().canonicalize().unwrap().join("volume");
    machine.put("volume", "12345");
    machine.device("loop0", "7:0", &[("loop/backing_file", file.to_str().unwrap())]);
    machine.device("loop1", "7:1", &[("loop/backing_file", "/elsewhere")]);

    let disk = look_up(&machine.kernel(), &[], &file).unwrap();
    assert!(disk.is_file);
    assert_eq!((disk.bytes, disk.users), (5, vec!["loop0".to_owned()]));
}

#[test]
fn lookup_fails_for_missing_paths_and_directories() {
    let machine = Machine::new();
    let missing = look_up(&machine.kernel(), &[], &machine.root.path().join("none")).unwrap_err();
    assert_eq!(missing.kind(), io::ErrorKind::NotFound);

    let directory = look_up(&machine.kernel(), &[], machine.root.path()).unwrap_err();
    assert_eq!(directory.kind(), io::ErrorKind::InvalidInput);
}

#[test]
fn file_is_encrypted_at_rest_if_all_underlying_devices_are() {
    let luks = "CRYPT-LUKS2-1854c11f-root";
    let plain = "part1-mpath";
    for (uuids, expected) in [
        (&[luks][..], true),
        (&[plain], false),
        (&["CRYPT-INTEGRITY-root"], false),
        (&["CRYPT-VERITY-1854c11f-root"], false),
        (&[luks, luks], true),
        (&[luks, plain], false),
    ] {
        let machine = Machine::new();
        machine.put("proc/self/mountinfo", "22 1 254:9 / / rw - ext4 /dev/dm-9 rw\n");
        assert!(!is_encrypted_at_rest(&machine.kernel(), Path::new("/none")).unwrap());

        machine.device("dm-9", "254:9", &[("dm/uuid", "LVM-root")]);
        for (number, uuid) in uuids.iter().enumerate() {
            let name = format!("dm-{number}");
            machine.device(&format!("vd{number}"), "8:0", &[(&format!("holders/{name}"), "")]);
            machine.device(&name, "254:0", &[("dm/uuid", uuid), ("holders/dm-9", "")]);
        }

        let is_encrypted = is_encrypted_at_rest(&machine.kernel(), Path::new("/none")).unwrap();
        assert_eq!(is_encrypted, expected, "{uuids:?}");
    }
}

#[test]
fn loop_device_is_followed_to_a_device_and_out_of_a_cycle() {
    let machine = Machine::new();
    machine.device("sda", "8:0", &[]);
    machine.device("loop0", "7:0", &[("loop/backing_file", "/dev/sda")]);
    machine.device("loop1", "7:1", &[("loop/backing_file", "/srv/image")]);
    let mounts = "21 1 0:5 / /dev rw - devtmpfs udev rw\n\
                  22 1 7:0 / /home rw - ext4 /dev/loop0 rw\n\
                  23 1 7:1 / /srv rw - ext4 /dev/loop1 rw\n";
    machine.put("proc/self/mountinfo", mounts);

    let roles: Vec<_> = machine.list().into_iter().map(|(_, disk)| disk.role).collect();
    assert_eq!(roles, [Role::Plaintext, Role::Internal, Role::Candidate]);
}
