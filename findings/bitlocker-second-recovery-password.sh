#!/usr/bin/env bash
# A BitLocker volume may have several recovery passwords, and Windows takes each. On Linux cryptsetup does too, but libbde (bdeinfo, bdemount) takes only the first: it refuses a right one
# that comes second like a wrong one. So a key that a help desk gives out looks wrong where somebody has made another one before it.
#
# Seen with libbde 20240502 and cryptsetup 2.8.8, on a volume that Windows 11 has encrypted (one of cryptsetup's own test images, out of Debian's source package).
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/unpack"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
expect() { [ "$2" = "$3" ] || { echo "$1: $2, and it was: $3" >&2; exit 1; }; echo "$1: $2"; }

root=$work/forky
unpack forky "$root" cryptsetup-bin libbde-utils libssl3t64
run() { within "$root" "$@" 2>&1; }
sed -i 's/^deb /deb-src /' "$root/apt/sources.list"
export APT_CONFIG=$root/apt/conf
apt-get -qq update
(cd "$work" && apt-get -qq source --download-only cryptsetup)
tar -xOf "$work"/cryptsetup_*.orig.tar.?z --wildcards '*/tests/bitlk-images.tar.xz' | tar -xJ -C "$work"
name=bitlk-aes-xts-128-two-recovery
image=$work/bitlk-images/$name.img
field() { sed -n "/^\[$name\]/,/^\$/s/^$1=//p" "$work/bitlk-images/images.conf"; }

expect cryptsetup "$(run sbin/cryptsetup --version | cut -d ' ' -f 2)" 2.8.8
expect libbde "$(run bin/bdeinfo -V | head -n 1)" "bdeinfo 20240502"
opens() { if "$@" >/dev/null; then echo opens; else echo no; fi; }
for password in RP RP2; do
    wanted=$([ "$password" = RP ] && echo opens || echo no)
    expect "cryptsetup, $password" "$(field "$password" | tr -d '\n' | opens run sbin/cryptsetup open --type bitlk --readonly --test-passphrase --key-file - "$image")" opens
    expect "libbde, $password" "$(opens run bin/bdeinfo -r "$(field "$password")" "$image" </dev/null)" "$wanted"
done
