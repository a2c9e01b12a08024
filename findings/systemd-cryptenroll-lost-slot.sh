#!/usr/bin/env bash
# What does `systemd-cryptenroll --tpm2-device` leave if the header of the volume has no room for its token? A key slot whose key nobody has, and another one each time.
#
# Seen with systemd 252 (Debian 12), the same with 262: "Failed to add TPM2 JSON token to LUKS2 header: No space left on device", and slot 1 stays. `--recovery-key` takes its slot
# back in the same case. The header has 12 KiB for all that describes slots and tokens; a token of Clevis for Tang takes more than 1 KiB.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/unpack"
[ "$(id -u)" = 0 ] || { echo "SKIPPED: cryptsetup keeps its locks where only root may" && exit 0; }
work=$(mktemp -d)
trap 'kill $(cat "$work/tpm/pid") || true; rm -rf "$work"' EXIT
unpack bookworm "$work/debian" cryptsetup-bin systemd swtpm libtss2-esys-3.0.2-0 libtss2-rc0 libtss2-tcti-swtpm0
cryptsetup() { within "$work/debian" sbin/cryptsetup "$@"; }
enrol() { within "$work/debian" bin/systemd-cryptenroll --unlock-key-file="$work/key" "$@" "$work/volume" 2>&1 ; }
expect() { [ "$2" = "$3" ] || { echo "$1: $2, and it was: $3" >&2; exit 1; }; echo "$1: $2"; }
slots() { cryptsetup luksDump --dump-json-metadata "$work/volume" | python3 -c 'import json, sys; print(*json.load(sys.stdin)["keyslots"])'; }

# Two free ports in a row: whoever asks the TPM expects its control port behind the other one.
port=$(python3 -c '
import socket
while True:
    first, second = socket.socket(), socket.socket()
    first.bind(("127.0.0.1", 0))
    port = first.getsockname()[1]
    try:
        second.bind(("127.0.0.1", port + 1))
    except (OSError, OverflowError):
        continue
    print(port)
    break')
mkdir "$work/tpm"
within "$work/debian" bin/swtpm socket --tpm2 --flags not-need-init,startup-clear --tpmstate "dir=$work/tpm" \
    --server "type=tcp,port=$port,bindaddr=127.0.0.1" --ctrl "type=tcp,port=$((port + 1)),bindaddr=127.0.0.1" --daemon --pid "file=$work/tpm/pid"

expect program "$(within "$work/debian" bin/systemd-cryptenroll --version | head -n 1 | cut -d ' ' -f 1,2)" "systemd 252"
(umask 077 && printf one >"$work/key")
truncate -s 20M "$work/volume"
cryptsetup luksFormat -q --type luks2 --pbkdf pbkdf2 --pbkdf-force-iterations 1000 --key-file "$work/key" "$work/volume"
# Leaves 345 bytes: enough for a slot, not for its token.
cryptsetup luksDump --dump-json-metadata "$work/volume" | python3 -c '
import json, sys
compact = lambda value: json.dumps(value, separators=(",", ":"))
header = json.load(sys.stdin)
token = {"type": "example", "keyslots": [], "text": ""}
header["tokens"]["0"] = token
print(compact(token | {"text": "x" * (12287 - 345 - len(compact(header)))}))' >"$work/token"
cryptsetup token import --json-file "$work/token" "$work/volume"
expect "slots" "$(slots)" "0"
full="No space left on device"
expect "a recovery key" "$(enrol --recovery-key | grep -o "$full")" "$full"
expect "slots" "$(slots)" "0"
expect "the TPM2" "$(enrol --tpm2-device="swtpm:host=127.0.0.1,port=$port" | grep -o "$full")" "$full"
expect "slots" "$(slots)" "0 1"
