# shellcheck shell=bash
# Encrypts an ext4 volume in place while it is mounted and written to. Kills the agent midway, cuts
# the power, rotates the key and restarts the machine, then checks that every file is intact.

. ./writing.sh
keys=/var/lib/scenario/keys

volume() { /scenario/volume "$1" "$disk" "$keys"; }

# Prints the key that the help desk would disclose.
key() { tail -n 1 "$keys" | grep -o '"key":"[^"]*"' | cut -d '"' -f 4 | tr -d '\n'; }

unlock() {
    key | cryptsetup open --key-file - "$disk" data
    mount /dev/mapper/data /mnt/data
}

# Runs the agent's encryption step in a separate process.
encrypt() {
    : >/run/progress
    /scenario/volume encrypt "$disk" "$keys" >/run/progress &
    agent=$!
}

# until_encrypted MIB
until_encrypted() { wait_for 900 has_encrypted "$1"; }
has_encrypted() { [ "$(tail -n 1 /run/progress | cut -d ' ' -f 1)" -ge $(($1 * 1024 * 1024)) ]; }

boot_1() {
    modprobe dm-crypt
    fill
    umount /mnt/data

    say "volume $(volume begin)"
    volume verify
    unlock
    volume show
    begin_writing

    encrypt
    until_encrypted 48
    say "the agent is killed at $(tail -n 1 /run/progress); cryptsetup goes on"
    kill -KILL "$agent"
    local ended=0
    wait "$agent" || ended=$?
    [ "$ended" = 137 ] || fail "the agent had ended before it was killed: $ended"
    pgrep --full 'cryptsetup reencrypt' >/dev/null || fail "cryptsetup died with the agent"
    writes_go_on

    encrypt
    until_encrypted 96
    say "the agent that waited for it is asked to end, and cryptsetup too"
    kill "$agent"
    pkill --full 'cryptsetup reencrypt'
    ended=0
    wait "$agent" || ended=$?
    [ "$ended" = 143 ] || fail "the agent did not end because it was asked to: $ended"
    wait_for 120 nobody_encrypts
    writes_go_on

    encrypt
    until_encrypted 144
    say "encrypted: $(tail -n 1 /run/progress)"
    cut_power
}

boot_2() {
    modprobe dm-crypt
    volume show
    unlock
    compare
    begin_writing
    encrypt
    wait "$agent"
    tail -n 1 /run/progress
    volume show | grep -q Protected || fail "it is not protected: $(volume show)"
    end_writing
    compare

    local old
    old=$(key)
    volume rotate
    refused "opening it with the key from before" sh -c "printf %s '$old' | cryptsetup open --test-passphrase --key-file - $disk"
    volume verify
    umount /mnt/data
    cryptsetup close data
    restart_guest
}

boot_3() {
    modprobe dm-crypt
    unlock
    compare
    umount /mnt/data
    e2fsck -fn /dev/mapper/data
    cryptsetup close data
    passed
}
