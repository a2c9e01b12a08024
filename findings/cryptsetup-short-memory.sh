#!/usr/bin/env bash
# Does a key whose slot needs no memory open a LUKS2 volume where memory is short? Only if its slot is tried first.
#
# Seen with cryptsetup 2.6.1 (Debian 12), the same with 2.8.8: slot 0 derives with Argon2id and 256 MiB, slot 1 with PBKDF2. With less memory than that, the key of slot 1 gets
# exit code 3 (out of memory): cryptsetup stops at the first slot that lacks it, and never comes to the right one. With the priority `prefer` on slot 1 it opens.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/unpack"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
unpack bookworm "$work/debian" cryptsetup-bin
cryptsetup() { within "$work/debian" sbin/cryptsetup "$@"; }
expect() { [ "$2" = "$3" ] || { echo "$1: $2, and it was: $3" >&2; exit 1; }; echo "$1: $2"; }
# With so many KiB of address space.
opens() {
    local ended=0
    (ulimit -v "$1" && printf two | cryptsetup open --test-passphrase --key-file - "$work/volume" 2>/dev/null) || ended=$?
    echo "$ended"
}

expect program "$(cryptsetup --version | cut -d ' ' -f 1,2)" "cryptsetup 2.6.1"
truncate -s 20M "$work/volume"
printf one | cryptsetup luksFormat -q --type luks2 --pbkdf argon2id --pbkdf-memory 262144 --pbkdf-force-iterations 4 --key-file - "$work/volume"
printf 'one\ntwo' | cryptsetup luksAddKey -q --pbkdf pbkdf2 --pbkdf-force-iterations 1000 --new-key-slot 1 --new-keyfile - "$work/volume"
expect "with enough memory" "$(opens unlimited)" 0
expect "with 200 MB" "$(opens 200000)" 3
cryptsetup config --key-slot 1 --priority prefer "$work/volume"
expect "with 200 MB, and its slot preferred" "$(opens 200000)" 0
