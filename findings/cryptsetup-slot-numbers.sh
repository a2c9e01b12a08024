#!/usr/bin/env bash
# What stays of a LUKS2 key slot when cryptsetup writes it anew? Neither its number nor its priority; the token stays, whatever key is in the slot.
#
# Seen with cryptsetup 2.6.1 (Debian 12) and 2.7.5 (Debian 13): of a volume with a passphrase in slot 0 and another key in slot 31, which has a token and the priority
# `prefer`,
# - `reencrypt` moves both, to slots 1 and 2, and forgets the priority. Only the token's `keyslots` says where a key is now: 2.8.8, tried by hand, moves keys with a token
#   first, so that the two change places.
# - `luksChangeKey` puts another key into the slot, and the token of the one before is its token now.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/unpack"
[ "$(id -u)" = 0 ] || { echo "SKIPPED: cryptsetup keeps its locks where only root may" && exit 0; }
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cheap=(--pbkdf pbkdf2 --pbkdf-force-iterations 1000)

# Slot and priority of the key with the token, and the other slots.
state() {
    cryptsetup luksDump --dump-json-metadata "$work/volume" | python3 -c '
import json, sys
header = json.load(sys.stdin)
[slot] = header["tokens"]["0"]["keyslots"]
others = [other for other in header["keyslots"] if other != slot]
print("token:", slot, "priority:", header["keyslots"][slot].get("priority", "none"), "other:", *others)'
}
expect() { [ "$2" = "$3" ] || { echo "$1: $2, and it was: $3" >&2; exit 1; }; echo "$1: $2"; }

try() {
    local version=$1
    cryptsetup() { within "$work/$version" sbin/cryptsetup "$@"; }
    expect program "$(cryptsetup --version | cut -d ' ' -f 1,2)" "cryptsetup $version"
    rm -f "$work/volume"
    truncate -s 20M "$work/volume"
    printf one | cryptsetup luksFormat -q --type luks2 "${cheap[@]}" --key-file - "$work/volume"
    printf 'one\ntwo' | cryptsetup luksAddKey -q "${cheap[@]}" --new-key-slot 31 --new-keyfile - "$work/volume"
    echo '{"type":"example","keyslots":["31"]}' | cryptsetup token import --json-file - "$work/volume"
    cryptsetup config --key-slot 31 --priority prefer "$work/volume"
    expect "before" "$(state)" "token: 31 priority: 2 other: 0"
    cp "$work/volume" "$work/copy"
    printf 'one\ntwo\n' | cryptsetup reencrypt -q --force-offline-reencrypt "$work/volume" >/dev/null 2>&1
    expect "after reencrypt" "$(state)" "token: 2 priority: none other: 1"
    cp "$work/copy" "$work/volume"
    printf 'two\nthree' | cryptsetup luksChangeKey -q "${cheap[@]}" --key-slot 31 "$work/volume"
    expect "the slot of the token after luksChangeKey" "$(state | cut -d ' ' -f 1,2)" "token: 31"
}
unpack bookworm "$work/2.6.1" cryptsetup-bin
unpack trixie "$work/2.7.5" cryptsetup-bin
try 2.6.1
try 2.7.5
