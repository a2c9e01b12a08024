# shellcheck shell=bash
# Runs a device with the agent's systemd unit, enrolled with three real servers (`holdfast dev`). An
# ext4 volume is encrypted in place, and is mounted as soon as the help desk has disclosed its key.
# It is written to while the agent is killed and the power is cut. At the end, every file must be
# intact, the key must have been rotated, and the device must unlock the volume automatically at
# boot.

. ./writing.sh
servers=/var/lib/servers
# Readable only by root: the token, the volume's key file, and the disclosed key.
secrets=/var/lib/secrets
own=$secrets/data.key

are_described() { [ -e "$servers/dev.json" ] && [ -e "$servers/environment" ]; }

start_servers() {
    rm -f "$servers/dev.json" "$servers/environment"
    ./holdfast dev --devices 0 --dir "$servers" >/run/servers.log 2>&1 &
    wait_for 600 are_described
    # shellcheck source=/dev/null # The file is created at run time.
    . "$servers/environment"
    # Pass the server addresses to the unit too. Everything else follows docs/install/agent.md.
    # Without a TPM2 and with an unencrypted system disk, the agent stores an admin key only if it
    # is configured to.
    export HOLDFAST_AGENT_KEYS_SEAL_WITH=host HOLDFAST_AGENT_REPORT_JITTER_S=0
    mkdir -p /etc/systemd/system/holdfast-agent.service.d
    { echo '[Service]' && env | sed -n 's/^HOLDFAST_AGENT_.*/Environment="&"/p'; } >/etc/systemd/system/holdfast-agent.service.d/servers.conf
    systemctl daemon-reload
    say "three servers work"
}

# Follows docs/install/agent.md.
install_agent() {
    install -m 0755 holdfast-agent /usr/bin/
    install -m 0644 deploy/systemd/holdfast-agent.service /etc/systemd/system/
    install -d /etc/holdfast && install -m 0644 deploy/examples/agent.toml /etc/holdfast/
    as admin
    holdfast cert agent-ca create
    holdfast device group create clients
    holdfast token create --group clients --count 1 --out "$secrets/token"
    holdfast-agent enrol "$secrets/token"
    systemctl enable --now holdfast-agent
}

# Prints the volume's key, as disclosed to the help desk.
disclosed() {
    local id
    id=$(holdfast-agent status -o json | sed -n 's/^ *"key_id": "\(.*\)",$/\1/p')
    as helpdesk
    holdfast key disclose "$id" --reason LOST_PIN --user 'CORP\alice' | head -n 1 | tr -d '\n'
}

# opens FILE: tests whether the key in FILE unlocks the volume. Exit code 2 means that no key slot
# accepts it; other failures are inconclusive.
opens() { cryptsetup open --test-passphrase --key-file "$1" "$disk"; }
opens_nothing() {
    local ended=0
    opens "$1" || ended=$?
    [ "$ended" = 2 ]
}

# Follows "Use a volume during encryption" in docs/operate/agent-protect.md.
use_volume() {
    systemctl stop holdfast-agent
    cryptsetup luksDump "$disk" | grep 'Requirements:.*reencrypt' || fail "the volume was encrypted before it could be used"
    disclosed >"$secrets/read-out"
    cryptsetup open --key-file "$secrets/read-out" "$disk" data
    mount /dev/mapper/data /mnt/data
    systemctl start holdfast-agent
}

is_encrypting() { pgrep --full 'cryptsetup reencrypt.*--resume-only'; }
# cryptsetup ignores SIGTERM until it has derived the key, and would finish this small volume.
has_progressed() { grep device_bytes /run/holdfast-agent/luks2/encrypt-*.log; }
main_pid() { systemctl show --value --property=MainPID holdfast-agent; }
is_another() { systemctl is-active holdfast-agent && [ "$(main_pid)" != "$1" ]; }

boot_1() {
    mkdir -m 0700 "$secrets"
    start_servers
    install_agent

    fill
    head -c 32 /dev/urandom >"$own"
    refused "encrypting a file system that is mounted" holdfast-agent protect "$disk" --key-file "$own"
    umount /mnt/data
    holdfast-agent protect "$disk" --key-file "$own"
    use_volume
    begin_writing
    wait_for 120 has_progressed
    writes_go_on

    local killed
    killed=$(main_pid)
    kill -KILL "$killed"
    say "the agent was killed"
    wait_for 120 nobody_encrypts
    writes_go_on

    # With a busy writer, the emulation of systemd's restart delay would take many minutes.
    end_writing
    wait_for 300 is_another "$killed"
    begin_writing
    wait_for 120 is_encrypting
    writes_go_on
    holdfast-agent status
    cut_power
}

# The system disk of this guest is not encrypted, so `status --check` never passes.
is_protected_with_an_exposed_admin_key() {
    holdfast-agent status -o json >/run/status.json &&
        grep -q '"status": *"protected"' /run/status.json &&
        grep -q "can decrypt the agent's key" /run/status.json
}

boot_2() {
    wait_for 120 has_progressed
    say "the agent goes on by itself, without servers"
    systemctl stop holdfast-agent
    start_servers
    use_volume
    compare
    begin_writing
    wait_for 1800 is_protected_with_an_exposed_admin_key
    end_writing
    compare

    # The disclosed key would wait for a new passphrase, which this machine does not need.
    wait_for 300 holdfast-agent rotate
    holdfast-agent status
    opens_nothing "$secrets/read-out" || fail "the key that was read out still opens the volume"
    disclosed >"$secrets/read-out"
    opens "$secrets/read-out"
    opens "$own"
    # Follows "Update crypttab and fstab" in docs/operate/agent-protect.md.
    echo "data UUID=$(cryptsetup luksUUID "$disk") $own luks,nofail" >>/etc/crypttab
    echo "/dev/mapper/data /mnt/data ext4 defaults,nofail 0 2" >>/etc/fstab
    restart_guest
}

boot_3() {
    wait_for 120 mountpoint /mnt/data
    compare
    passed
}
