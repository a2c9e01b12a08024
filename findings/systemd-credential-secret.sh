#!/usr/bin/env bash
# What becomes of /var/lib/systemd/credential.secret that is restored on a machine with another /etc/machine-id? The first attempt to *decrypt* anything deletes it, and every
# credential that was encrypted by it is lost.
#
# Seen with systemd 252 (Debian 12), 257 and 262. Only 262 says so ("comes from a different machine ID, deleting"); the others say "No such file or directory" of a file that was there.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/unpack"
[ "$(id -u)" = 0 ] || { echo "SKIPPED: wants root, for chroot" && exit 0; }
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
expect() { [ "$2" = "$3" ] || { echo "$1: $2, and it was: $3" >&2; exit 1; }; echo "$1: $2"; }

for seen in "bookworm 252 libssl3" "forky 262 libssl3t64"; do
    read -r suite version libssl <<<"$seen"
    root=$work/$suite secret=$work/$suite/var/lib/systemd/credential.secret
    unpack "$suite" "$root" systemd "$libssl"
    creds() { chroot "$root" systemd-creds --name=example "$@" 2>/dev/null; }
    opened() { rm -f "$root/opened" && creds decrypt /sealed /opened && cat "$root/opened"; }
    there() { [ -e "$secret" ] && echo there || echo gone; }
    expect program "$(chroot "$root" systemd-creds --version | head -n 1 | cut -d ' ' -f 1,2)" "systemd $version"

    mkdir -p "$root"/{etc,run,var/lib/systemd}
    echo 11111111111111111111111111111111 >"$root/etc/machine-id"
    printf 'a secret' >"$root/plain"
    creds encrypt --with-key=host /plain /sealed
    cp "$secret" "$work/backup"
    expect "decrypted where it was encrypted" "$(opened)" "a secret"

    echo 22222222222222222222222222222222 >"$root/etc/machine-id"
    expect "decrypted under another machine id" "$(opened || echo no)" "no"
    expect "credential.secret" "$(there)" gone

    # What helps: the machine id first, and then the file once more.
    echo 11111111111111111111111111111111 >"$root/etc/machine-id"
    expect "the machine id alone" "$(opened || echo no)" "no"
    cp "$work/backup" "$secret"
    expect "both" "$(opened)" "a secret"
done
