"""Disk layouts that are added to a running laptop, each with the verdict that it must get.

Every layout is also captured for tests/agent/layouts.rs, which needs no guest.
"""

from collections import namedtuple
from pathlib import Path

from journey import Exit
from machine import Failure, check

POLICY = """[all]
encrypt_operating_system = "required"
encrypt_fixed_data = "required"
encrypt_removable_data = "required"
"""
# An added LUKS volume has no escrowed key, which is the only thing that keeps it from complying.
GOOD, BAD, UNKNOWN, NO_KEY = "Compliant", "Non-compliant", "Unknown", "No recovery key"

FUNCTIONS = """
luks() {
    printf key | cryptsetup luksFormat -q --pbkdf pbkdf2 --pbkdf-force-iterations 1000 "${@:3}" $1 -
    printf key | cryptsetup open --key-file - $1 $2
}
use() { mkfs.ext4 -q -F -O ^has_journal $1; mount $1 /srv; }
swap() { mkswap -q $1; swapon $1; }
swap_file() { dd if=/dev/zero of=$1 bs=1M count=4 status=none; chmod 600 $1; swap $1; }
raid() { mdadm --create --quiet --run --assume-clean --level 1 --raid-devices 2 /dev/md0 "$@"; }
"""
Layout = namedtuple("Layout", "name verdict create remove")

LVM = [
    Layout("lvm-in-luks", GOOD, "", ""),
    Layout(
        "snap",
        GOOD,
        "mksquashfs /etc/skel /var/lib/app.snap -quiet; mkdir -p /snap/app/1;mount /var/lib/app.snap /snap/app/1",
        "umount /snap/app/1",
    ),
    Layout("plain-btrfs-home", BAD, "mkfs.btrfs -q -f /dev/vdc; mount /dev/vdc /home", "umount /home"),
    Layout("plain-swap", BAD, "swap /dev/vdc", "swapoff /dev/vdc"),
    Layout("swap-file", GOOD, "swap_file /swapfile", "swapoff /swapfile"),
    Layout(
        "zram-swap",
        GOOD,
        "modprobe zram; echo 16M >/sys/block/zram0/disksize; swap /dev/zram0",
        "swapoff /dev/zram0; udevadm settle; echo 1 >/sys/block/zram0/reset",
    ),
    Layout(
        "zram-with-plain-writeback",
        BAD,
        "modprobe zram; echo /dev/vdc >/sys/block/zram0/backing_dev;"
        "echo 16M >/sys/block/zram0/disksize; swap /dev/zram0",
        "swapoff /dev/zram0; udevadm settle; echo 1 >/sys/block/zram0/reset",
    ),
    Layout(
        "random-key-swap",
        GOOD,
        "echo cswap /dev/vdc /dev/urandom swap,cipher=aes-xts-plain64,size=512 >>/etc/crypttab;"
        "systemd-cryptsetup attach $(tail -n 1 /etc/crypttab); swap /dev/mapper/cswap",
        "swapoff /dev/mapper/cswap; cryptsetup close cswap; sed -i /^cswap/d /etc/crypttab",
    ),
    Layout(
        "plain-usb-stick",
        BAD,
        "modprobe -a xhci_pci usb_storage sd_mod; until [ -e /dev/sda ]; do sleep 1; done;"
        "echo type=c | sfdisk -q /dev/sda; udevadm settle; mkfs.vfat /dev/sda1;"
        "mount --mkdir /dev/sda1 /media/alice/STICK",
        "umount /dev/sda1",
    ),
    Layout(
        "luks-usb-stick",
        NO_KEY,
        "luks /dev/sda1 stick; use /dev/mapper/stick",
        "umount /srv; cryptsetup close stick; wipefs -qa /dev/sda1",
    ),
    Layout(
        "lvm-root-on-a-plain-second-disk",
        BAD,
        "vgextend laptop /dev/vdc; lvextend -l +4 laptop/root /dev/vdc",
        "lvreduce -f --fs ignore -l -4 laptop/root; vgreduce laptop /dev/vdc",
    ),
    Layout(
        "luks-on-lvm",
        NO_KEY,
        "vgcreate data /dev/vdc; lvcreate -y -L 64M -n srv data; luks /dev/data/srv srv; use /dev/mapper/srv",
        "umount /srv; cryptsetup close srv; vgremove -f data",
    ),
    Layout(
        "plain-raid", BAD, "raid /dev/vdc /dev/vdd; use /dev/md0", "umount /srv; udevadm settle; mdadm --stop /dev/md0"
    ),
    Layout(
        "luks-on-raid",
        NO_KEY,
        "raid /dev/vdc /dev/vdd; luks /dev/md0 srv; use /dev/mapper/srv",
        "umount /srv; cryptsetup close srv; wipefs -qa /dev/md0; udevadm settle; mdadm --stop /dev/md0",
    ),
    Layout(
        "raid-with-a-plain-mirror",
        BAD,
        "luks /dev/vdc half; raid /dev/mapper/half /dev/vdd; use /dev/md0",
        "umount /srv; udevadm settle; mdadm --stop /dev/md0; cryptsetup close half",
    ),
    Layout(
        "loop-bind-and-overlay",
        GOOD,
        "truncate -s 8M /var/image; use /var/image; mount --bind --mkdir /home '/mnt/two words';"
        "mkdir -p /var/upper /var/work /mnt/merged;"
        "mount -t overlay overlay -o lowerdir=/etc,upperdir=/var/upper,workdir=/var/work /mnt/merged",
        "umount /srv '/mnt/two words' /mnt/merged",
    ),
    Layout(
        "integrity-without-encryption",
        BAD,
        "integritysetup format -q --no-wipe /dev/vdc; integritysetup open --integrity-recalculate /dev/vdc srv;"
        "swap /dev/mapper/srv",
        "swapoff /dev/mapper/srv; integritysetup close srv",
    ),
    Layout("luks1", NO_KEY, "luks /dev/vdc srv --type luks1; use /dev/mapper/srv", "umount /srv; cryptsetup close srv"),
    Layout(
        "dm-crypt-without-a-header",
        UNKNOWN,
        "echo key | cryptsetup open --type plain --cipher aes-xts-plain64 --key-size 512 --hash sha256 /dev/vdc srv;"
        "use /dev/mapper/srv",
        "umount /srv; cryptsetup close srv",
    ),
    Layout(
        "luks-with-the-null-cipher",
        UNKNOWN,
        "luks /dev/vdc srv --cipher null; use /dev/mapper/srv",
        "umount /srv; cryptsetup close srv",
    ),
    Layout(
        "zfs",
        UNKNOWN,
        "modprobe fuse; zfs-fuse; until zpool list; do sleep 1; done; zpool create -f tank /dev/vdc",
        "zpool destroy tank",
    ),
]

BTRFS = [
    Layout("btrfs-in-luks", GOOD, "", ""),
    Layout(
        "btrfs-swap-file",
        GOOD,
        "btrfs filesystem mkswapfile --size 8M /home/swap; swapon /home/swap",
        "swapoff /home/swap",
    ),
    Layout("swap-file-on-plain-boot", BAD, "swap_file /boot/swap", "swapoff /boot/swap"),
    Layout(
        "btrfs-root-on-a-plain-second-disk", BAD, "btrfs device add -f /dev/vdc /", "btrfs device remove /dev/vdc /"
    ),
    Layout(
        "btrfs-root-on-two-luks-disks",
        NO_KEY,
        "luks /dev/vdc second; btrfs device add -f /dev/mapper/second /",
        "btrfs device remove /dev/mapper/second /; cryptsetup close second",
    ),
]
LAYOUTS = {"lvm": LVM, "btrfs": BTRFS}


def report(laptop):
    """Sends a report. The command's result is partial while an added volume waits for a passphrase."""
    code, output = laptop.attempt("holdfast-agent report")
    if code not in (Exit.OK, Exit.PARTIAL):
        raise Failure(f"exit code {code} from the report:\n{output}")


def play(laptop, servers, base, captures):
    """Checks the verdict on each layout of an enrolled laptop, and saves the captures."""
    captures.mkdir(exist_ok=True)
    script = (Path(__file__).parent / "capture").read_text()
    name = f"laptop-{base}"
    for layout in LAYOUTS[base]:
        laptop.run(f"{FUNCTIONS}{layout.create}\nudevadm settle")
        (captures / f"{layout.name}.txt").write_text(laptop.run(script) + "\n")
        report(laptop)
        # MBAM's report shows a device without a key as non-compliant, but its filter tells them apart.
        if layout.verdict == NO_KEY:
            check(
                layout.name, len(servers.rows("enterprise-compliance-details", name, "--status", "no-recovery-key")), 1
            )
        else:
            check(layout.name, servers.verdict(name), layout.verdict)
        laptop.run(f"{layout.remove}\nudevadm settle; wipefs -qa /dev/vdc /dev/vdd")
        # Some findings outlast their layout.
        report(laptop)
        servers.call("administrator", "device", "dismiss-findings", name, "--reason", layout.name)
