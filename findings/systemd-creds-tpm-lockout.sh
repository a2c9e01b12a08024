#!/usr/bin/env bash
# What does systemd-creds report when the TPM is in dictionary-attack lockout? systemd 252 names the lockout. systemd 262 prints "No locks available", the text of ENOLCK. It also seals and opens
# a new credential in that state, so "a new credential opens" does not prove that the old one is lost. Three power cuts cause the lockout, although the credential has no PIN.
#
# Seen with systemd 252 (Debian 12) and 262, and a TPM2 in software.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/unpack"
[ "$(id -u)" = 0 ] || { echo "SKIPPED: needs root" && exit 0; }
work=$(mktemp -d)
trap 'cut_power; rm -rf "$work"' EXIT
expect() { [ "$2" = "$3" ] || { echo "$1: $2, and it was: $3" >&2; exit 1; }; echo "$1: $2"; }

unpack bookworm "$work/bookworm" systemd swtpm tpm2-tools libtss2-esys-3.0.2-0 libtss2-rc0 libtss2-tcti-swtpm0
unpack forky "$work/forky" systemd libssl3t64 libtss2-esys-3.0.2-0t64 libtss2-rc0t64 libtss2-tcti-swtpm0t64
mkdir "$work/tpm"
export TPM2TOOLS_TCTI=swtpm:path=$work/socket
cut_power() {
    [ -e "$work/pid" ] || return 0
    kill -KILL "$(cat "$work/pid")"
    while within "$work/bookworm" bin/tpm2_getrandom 1 &>/dev/null; do :; done
    rm "$work/pid"
}
power_on() {
    within "$work/bookworm" bin/swtpm socket --tpm2 --flags not-need-init,startup-clear --tpmstate "dir=$work/tpm" \
        --server "type=unixio,path=$work/socket" --ctrl "type=unixio,path=$work/socket.ctrl" --daemon --pid "file=$work/pid"
}
# swtpm has no resource manager, which would remove what a program leaves behind.
creds() {
    for kind in --transient-object --loaded-session; do within "$work/bookworm" bin/tpm2_flushcontext $kind; done
    within "$work/$1" bin/systemd-creds --name=example --tpm2-device="$TPM2TOOLS_TCTI" "${@:2}" - -
}
seal() { echo opens | creds "$1" encrypt --with-key=tpm2 --tpm2-pcrs=7 2>/dev/null; }
open() { creds "$1" decrypt <<<"$2" 2>&1 | tail -n 1 || true; }

power_on
old=$(seal bookworm)
for _ in 1 2 3; do
    expect "252, before a power cut" "$(open bookworm "$old")" opens
    cut_power && power_on
done
expect "252, its own credential" "$(open bookworm "$old")" "TPM2 device is in dictionary attack lockout mode."
expect "262, the credential of 252" "$(open forky "$old")" "Failed to unseal secret using TPM2: No locks available"
expect "262, a new credential" "$(open forky "$(seal forky)")" opens
within "$work/bookworm" bin/tpm2_dictionarylockout --clear-lockout
expect "262, the credential of 252 after the lockout" "$(open forky "$old")" opens
