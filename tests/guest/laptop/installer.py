"""A laptop that the Debian installer installs from deploy/unattended/preseed.cfg."""

import functools
import http.server
import json
import re
import shutil
import subprocess
import threading
import urllib.parse
from pathlib import Path
from typing import ClassVar

import journey
from machine import COUNTED_CLOCK, KERNEL_OPTIONS, TIMEOUT_S, Laptop, check, log

HERE = Path(__file__).resolve().parent
PRESEED = HERE.parents[2] / "deploy/unattended/preseed.cfg"
FIRMWARE = Path("/usr/share/OVMF")
UEFI = (
    "-drive",
    f"if=pflash,format=raw,readonly=on,file={FIRMWARE}/OVMF_CODE_4M.fd",
    "-drive",
    "if=pflash,file=variables",
)
# The installer needs these answers before it can fetch a file. 10.0.2.2 is the host.
INSTALLER_OPTIONS = (
    "auto=true priority=critical DEBIAN_FRONTEND=text locale=en_US.UTF-8 keymap=skip-config domain= "
    "netcfg/disable_autoconfig=true netcfg/get_ipaddress=10.0.2.15 netcfg/get_netmask=255.255.255.0 "
    "netcfg/get_gateway=10.0.2.2 netcfg/get_nameservers=10.0.2.3 netcfg/confirm_static=true"
)


class InstalledLaptop(Laptop):
    """A laptop with UEFI and an empty disk. Every boot goes through its own boot loader."""

    volumes: ClassVar = {"/": "/dev/vda4", "/home": "/dev/vda5"}

    def __init__(self, name, work):
        super().__init__(name, work)
        self.create_disk("vda", "12G")
        convert = ["qemu-img", "convert", "-O", "qcow2", FIRMWARE / "OVMF_VARS_4M.fd", work / "variables"]
        subprocess.run(convert, check=True)

    def power_on(self):
        self.start(*UEFI, *COUNTED_CLOCK)


class QuietHandler(http.server.SimpleHTTPRequestHandler):
    def log_message(self, *_):
        pass


def publish(directory, package, setup_file):
    """Serves the installer's files until the test ends, and returns their URL in the guest."""
    directory.mkdir()
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(QuietHandler, directory=directory))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    url = f"http://10.0.2.2:{server.server_port}"
    # Only the placeholders that the file's first lines name are replaced.
    preseed = PRESEED.read_text().replace("INITIAL", journey.INSTALLER_PASSPHRASE)
    (directory / "preseed.cfg").write_text(preseed.replace("https://packages.example.org/holdfast", url))
    mirror = urllib.parse.urlsplit(subprocess.check_output(Path(__file__).parents[1] / "mirror", text=True).strip())
    site = (HERE / "site.cfg").read_text().replace("MIRROR_HOST", mirror.netloc.replace("127.0.0.1", "10.0.2.2"))
    (directory / "site.cfg").write_text(site.replace("MIRROR_PATH", mirror.path))
    (directory / "holdfast-setup.toml").write_text(setup_file)
    shutil.copy(package, directory / "holdfast-agent.deb")
    for script in ("site.sh", "prepare"):
        shutil.copy(HERE / script, directory)
    return url


def follow(laptop):
    """Logs the installer's steps until it restarts the laptop. Any question is a failure."""

    def watch_console():
        # The installer blocks if its console is not read.
        shown = b""
        while more := laptop.console.socket.recv(65536):
            shown = shown[-4000:] + more
            if re.search(rb"Prompt: '\?' for help|Press enter to continue", shown):
                log("the installer asks: " + journey.screen_text(shown.decode(errors="replace"))[-1000:])
                laptop.qemu.terminate()
                return

    threading.Thread(target=watch_console, daemon=True).start()
    # The timeout applies to each line of the log, because one step may take longer.
    # The line of the very last step may not arrive before the reboot.
    while "finish-install.d/95umount" not in (line := laptop.shell.expect(r"[^\n]*\n")[0]):
        if step := re.search(r"Menu item '\S+' selected|in-target: .*holdfast.*", line):
            log(f"installer: {step[0].strip()}")
    laptop.qemu.wait(TIMEOUT_S)
    laptop.cut_power()


def install(laptop, servers, image, package):
    url = publish(laptop.work / "www", package, servers.setup_file(laptop.name))
    # The installer copies the options after `---` to the boot loader.
    options = f"{INSTALLER_OPTIONS} hostname={laptop.name} url={url}/site.cfg --- {KERNEL_OPTIONS}"
    laptop.start(*UEFI, "-kernel", image / "linux", "-initrd", image / "initrd.gz", "-append", options)
    follow(laptop)


def find_on_disk(laptop, texts):
    """Returns the texts that occur in any block that was ever written, including deleted files."""
    laptop.run("sync")
    listing = subprocess.run(
        ["qemu-img", "map", "-U", "--output=json", laptop.work / "vda"], capture_output=True, check=True
    )
    written = [(part["start"], part["start"] + part["length"]) for part in json.loads(listing.stdout) if part["data"]]
    reads = []
    # The volumes are read through their mappings, and the rest of the disk directly.
    for device in laptop.volumes.values():
        name = Path(device).name
        sectors = laptop.run(f"cat /sys/class/block/{name}/start; dmsetup table {name}_crypt | cut -d' ' -f2,8")
        partition, size, header = (int(number) * 512 for number in sectors.split())
        first = partition + header
        for start, end in written:
            start, end = max(start - first, 0), min(end - first, size)
            if start < end:
                reads.append(f"part /dev/mapper/{name}_crypt {start} {end - start}")
    search = "LC_ALL=C grep -zoF " + " ".join(f"-e '{text}'" for text in texts)
    script = "part() { dd if=$1 bs=1M iflag=skip_bytes,count_bytes skip=$2 count=$3 status=none; }\n"
    script += "set -o pipefail\n{\n" + "\n".join(reads) + f"\n}} | {search} | sort -zu | tr '\\0' '\\n'"
    found = laptop.run(script).splitlines()
    image = (laptop.work / "vda").read_bytes()
    return [text for text in texts if text in found or text.encode() in image]


def play_journey(laptop, servers):
    log("the first boot, with the installer's passphrase")
    laptop.boot([journey.INSTALLER_PASSPHRASE] * 2)
    log(laptop.run("lsblk --ascii --output NAME,FSTYPE,FSVER,MOUNTPOINT /dev/vda; cat /etc/crypttab"))
    journey.first_login(laptop, servers)
    # The user's entry in /etc/passwd shows that the search can read the encrypted volumes.
    control = "Alice,,,:/home/alice"
    found = find_on_disk(laptop, [control, journey.INSTALLER_PASSPHRASE, journey.FIRST_PASSPHRASE])
    check("of the user's name and both passphrases, the disk's blocks contain", found, [control])

    keys = journey.call_help_desk(laptop, servers)
    journey.recover(laptop, servers, keys)
    laptop.shut_down()
    log("the next morning, with the new passphrase")
    laptop.boot([journey.NEW_PASSPHRASE] * 2)
    check("mounted", laptop.run("findmnt --noheadings --output SOURCE /home"), "/dev/mapper/vda5_crypt")
    journey.check_end(laptop, servers, keys)


def play(laptop, servers, image, package):
    install(laptop, servers, image, package)
    play_journey(laptop, servers)
