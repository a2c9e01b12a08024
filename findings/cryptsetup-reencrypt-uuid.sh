#!/usr/bin/env bash
# Does `reencrypt` take a device as `UUID=...`, as the other LUKS actions do? No: it finds the header, but then looks for the holders of a device with that literal name, and fails. The path
# in /dev/disk/by-uuid works. Needs root, for a loop device.
#
# Seen with cryptsetup 2.7 (Debian 13), also on the open root volume of a virtual machine.
set -euo pipefail
[ "${UNSHARED:-}" = 1 ] || UNSHARED=1 exec unshare --mount "$0"
here=$(cd "$(dirname "$0")" && pwd)
. "$here/unpack"
work=$(mktemp -d)
truncate -s 20M "$work/volume"
loop=$(losetup --find --show "$work/volume")
trap 'losetup --detach "$loop"; rm -rf "$work"' EXIT
expect() { [ "$2" = "$3" ] || { echo "$1: $2, and it was: $3" >&2; exit 1; }; echo "$1: $2"; }
cryptsetup() { printf one | within "$work/trixie" sbin/cryptsetup -q --key-file - "$@" 2>&1 && echo works; }

unpack trixie "$work/trixie" cryptsetup-bin
expect program "$(within "$work/trixie" sbin/cryptsetup --version | cut -d . -f 1,2)" "cryptsetup 2.7"
# A private /dev has the link that udev would create.
uuid=$(cat /proc/sys/kernel/random/uuid)
mkdir "$work/dev"
cp -a "$loop" /dev/{null,random,urandom} "$work/dev"
mount -t tmpfs tmpfs /dev
cp -a "$work/dev/." /dev
mkdir -p /dev/disk/by-uuid
ln -s "$loop" "/dev/disk/by-uuid/$uuid"

expect luksFormat "$(cryptsetup luksFormat --pbkdf pbkdf2 --pbkdf-force-iterations 1000 --uuid "$uuid" "$loop")" works
expect "open UUID=" "$(cryptsetup open --test-passphrase "UUID=$uuid")" works
expect "reencrypt UUID=" "$(cryptsetup reencrypt "UUID=$uuid")" "Failed to auto-detect device UUID=$uuid holders."
expect "reencrypt with the path" "$(cryptsetup reencrypt "/dev/disk/by-uuid/$uuid" | tail -n 1)" works
