#!/usr/bin/env bash
# Does `luksKillSlot` try the remaining key on a preferred slot first, as `open` does? No: it goes by slot number, so it pays for the Argon2id of a lower slot that the key cannot open.
#
# Seen with cryptsetup 2.6.1 (Debian 12) and 2.8.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/unpack"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
expect() { [ "$2" = "$3" ] || { echo "$1: $2, and it was: $3" >&2; exit 1; }; echo "$1: $2"; }
cryptsetup() { within "$work/$suite" sbin/cryptsetup "$@"; }
tried() { printf two | cryptsetup --debug --key-file - "$@" | sed -n 's/^# Trying to open LUKS2 keyslot \([0-9]*\).*/\1/p' | xargs; }

for seen in "bookworm 2.6" "forky 2.8"; do
    read -r suite version <<<"$seen"
    unpack "$suite" "$work/$suite" cryptsetup-bin
    expect program "$(cryptsetup --version | cut -d . -f 1,2)" "cryptsetup $version"
    cheap=(-q --pbkdf pbkdf2 --pbkdf-force-iterations 1000)
    truncate -s 20M "$work/volume"
    printf one | cryptsetup luksFormat "${cheap[@]}" --key-file - "$work/volume"
    for key in two three; do printf 'one\n%s' $key | cryptsetup luksAddKey "${cheap[@]}" --new-keyfile - "$work/volume"; done
    cryptsetup config --key-slot 1 --priority prefer "$work/volume"
    expect "open tries the slots" "$(tried open --test-passphrase "$work/volume")" 1
    expect "luksKillSlot tries the slots" "$(tried luksKillSlot "$work/volume" 2)" "0 1"
done
