#!/usr/bin/env bash
# Is a TPM2 enrolment with a PIN usable by an older systemd, such as that of a rescue system? Not if systemd 262 has made it.
#
# systemd 262 derives the TPM's authorisation from the PIN with Argon2id, and adds three fields to the token. The policy digest stays the same. systemd 257 ignores the fields, so the
# right PIN fails there, and the TPM counts it towards its lockout.
#
# Seen with systemd 257 (Debian 13) and 262, and a TPM2 in software.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/unpack"
[ "$(id -u)" = 0 ] || { echo "SKIPPED: wants root" && exit 0; }
work=$(mktemp -d)
trap '[ ! -e "$work/pid" ] || kill "$(cat "$work/pid")"; rm -rf "$work"' EXIT
expect() { [ "$2" = "$3" ] || { echo "$1: $2, and it was: $3" >&2; exit 1; }; echo "$1: $2"; }

systemd=(systemd-cryptsetup libssl3t64 libtss2-esys-3.0.2-0t64 libtss2-rc0t64 libtss2-tcti-swtpm0t64)
unpack trixie "$work/257" "${systemd[@]}" cryptsetup-bin swtpm tpm2-tools
unpack forky "$work/262" "${systemd[@]}"
device=swtpm:path=$work/tpm
within "$work/257" bin/swtpm socket --tpm2 --flags not-need-init,startup-clear --tpmstate "dir=$work" \
    --server "type=unixio,path=$work/tpm" --ctrl "type=unixio,path=$work/tpm.ctrl" --daemon --pid "file=$work/pid"
cryptsetup() { within "$work/257" sbin/cryptsetup "$@"; }
token() { cryptsetup token export --token-id 0 "$work/$1.luks" | python3 -c "import json, sys; token = json.load(sys.stdin); print($2)"; }
# opens VERSION VOLUME: unlocks with the right PIN, in order to add a recovery key.
# shellcheck disable=SC2016 # The inner shell expands the variables.
opens() { PIN=123456 timeout 20 bash -c '. "$0"; within "$@"' "$here/unpack" "$work/$1" bin/systemd-cryptenroll --unlock-tpm2-device="$device" --recovery-key "$work/$2.luks" </dev/null >/dev/null 2>&1 && echo yes || echo no; }
failures() { TPM2TOOLS_TCTI=$device within "$work/257" bin/tpm2_getcap properties-variable | sed -n 's/^TPM2_PT_LOCKOUT_COUNTER: //p'; }

(umask 077 && printf one >"$work/key")
for version in 257 262; do
    expect program "$(within "$work/$version" bin/systemd-cryptenroll --version | sed -n 1p | cut -d ' ' -f 1,2)" "systemd $version"
    truncate -s 20M "$work/$version.luks"
    cryptsetup luksFormat -q --pbkdf pbkdf2 --pbkdf-force-iterations 1000 --key-file "$work/key" "$work/$version.luks"
    NEWPIN=123456 within "$work/$version" bin/systemd-cryptenroll --unlock-key-file="$work/key" --tpm2-device="$device" --tpm2-pcrs=7 --tpm2-with-pin=yes "$work/$version.luks"
done
expect "new fields" "$(token 262 "*sorted(name for name in token if 'argon' in name)")" "tpm2_argon2id_iterations tpm2_argon2id_lanes tpm2_argon2id_memcost"
expect "the policy digest" "$(token 262 "token['tpm2-policy-hash']")" "$(token 257 "token['tpm2-policy-hash']")"
expect "257 opens its own enrolment" "$(opens 257 257) $(failures)" "yes 0x0"
expect "257 opens that of 262" "$(opens 257 262) $(failures)" "no 0x1"
