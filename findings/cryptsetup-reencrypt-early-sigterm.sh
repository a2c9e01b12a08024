#!/usr/bin/env bash
# Does SIGTERM interrupt `reencrypt --resume-only`? Only after the key has been derived. An earlier
# signal neither ends the program nor is remembered: the whole volume is encrypted, with exit code 0.
#
# Seen with cryptsetup 2.7 (Debian 13), and with 2.6.1 on a mounted volume of a virtual machine.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/unpack"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
expect() { [ "$2" = "$3" ] || { echo "$1: $2, and it was: $3" >&2; exit 1; }; echo "$1: $2"; }
cryptsetup() { within "$work/trixie" sbin/cryptsetup "$@"; }

unpack trixie "$work/trixie" cryptsetup-bin
expect program "$(cryptsetup --version | cut -d . -f 1,2)" "cryptsetup 2.7"
printf one >"$work/key"
options=(-q --disable-locks --key-file "$work/key" --force-offline-reencrypt "$work/volume")

# Resumes a new encryption, and sends SIGTERM as soon as the command has succeeded:
# terminate_after COMMAND...
terminate_after() {
    local code=0
    rm -f "$work/volume" "$work/log"
    truncate -s 2G "$work/volume"
    cryptsetup reencrypt --encrypt --init-only --reduce-device-size 32M \
        --pbkdf pbkdf2 --pbkdf-force-iterations 3000000 "${options[@]}"

    cryptsetup reencrypt --resume-only --progress-json --progress-frequency 1 "${options[@]}" >"$work/log" 2>&1 &
    until "$@"; do sleep 0.01; done
    pkill -TERM --parent $!
    wait $! || code=$?
    echo "exit code $code, $(cryptsetup luksDump "$work/volume" | grep -c online-reencrypt) unfinished"
}

# The key derivation takes more than a second.
expect "while the key is derived" "$(terminate_after sleep 0.3)" "exit code 0, 0 unfinished"
expect "during the encryption" "$(terminate_after test -s "$work/log")" "exit code 1, 1 unfinished"
