#!/usr/bin/env bash
# To which PCRs does systemd bind a volume or a credential by the TPM2, if none is named? To 7 (Secure Boot) up to systemd 258, and to none from 259 on: then any system that is started on
# the machine opens it. Whoever relies on the default gets the one or the other by the distribution. `--tpm2-pcrs=7` means the same in all of them.
#
# `systemd-creds encrypt --tpm2-pcrs=` (bound to none) works in 262. In 252 it ends with 0 too, and nothing ever decrypts what it wrote: "TPM2 PCR bank invalid or not supported".
#
# Seen with systemd 252 (Debian 12) and 262, and a TPM2 in software.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/unpack"
[ "$(id -u)" = 0 ] || { echo "SKIPPED: wants root" && exit 0; }
work=$(mktemp -d)
trap 'end_tpm; rm -rf "$work"' EXIT
expect() { [ "$2" = "$3" ] || { echo "$1: $2, and it was: $3" >&2; exit 1; }; echo "$1: $2"; }

unpack bookworm "$work/bookworm" systemd cryptsetup-bin swtpm tpm2-tools libtss2-esys-3.0.2-0 libtss2-rc0 libtss2-tcti-swtpm0
unpack forky "$work/forky" systemd systemd-cryptsetup libssl3t64 libtss2-esys-3.0.2-0t64 libtss2-rc0t64 libtss2-tcti-swtpm0t64
# Two free ports in a row: systemd looks for the second one by itself.
free_ports() {
    python3 -c '
import socket
while True:
    first, second = socket.socket(), socket.socket()
    first.bind(("127.0.0.1", 0))
    try: second.bind(("127.0.0.1", first.getsockname()[1] + 1))
    except (OSError, OverflowError): continue
    print(first.getsockname()[1])
    break'
}

end_tpm() { [ ! -e "$work/tpm/pid" ] || kill "$(cat "$work/tpm/pid")"; }
# A new TPM2 for each call: systemd 252 leaves sessions in one that has no resource manager before it.
new_tpm() {
    end_tpm
    rm -rf "$work/tpm" && mkdir "$work/tpm"
    port=$(free_ports)
    device=swtpm:host=127.0.0.1,port=$port
    within "$work/bookworm" bin/swtpm socket --tpm2 --flags not-need-init,startup-clear --tpmstate "dir=$work/tpm" \
        --server "type=tcp,port=$port,bindaddr=127.0.0.1" --ctrl "type=tcp,port=$((port + 1)),bindaddr=127.0.0.1" \
        --daemon --pid "file=$work/tpm/pid"
}
cryptsetup() { within "$work/bookworm" sbin/cryptsetup "$@"; }
(umask 077 && printf one >"$work/key")
truncate -s 20M "$work/new"
cryptsetup luksFormat -q --type luks2 --pbkdf pbkdf2 --pbkdf-force-iterations 1000 --key-file "$work/key" "$work/new"

for seen in "bookworm 252 [7] no no" "forky 262 [] opens opens"; do
    read -r suite version volume credential unbound <<<"$seen"
    run() { within "$work/$suite" "$@" 2>/dev/null; }
    expect program "$(run bin/systemd-creds --version | head -n 1 | cut -d ' ' -f 1,2)" "systemd $version"
    for named in "" "--tpm2-pcrs=7"; do
        [ -z "$named" ] || { volume="[7]" credential=no; }
        new_tpm
        cp "$work/new" "$work/volume"
        run bin/systemd-cryptenroll --unlock-key-file="$work/key" --tpm2-device="$device" $named "$work/volume"
        pcrs=$(cryptsetup luksDump --dump-json-metadata "$work/volume" | python3 -c 'import json, sys; print(json.load(sys.stdin)["tokens"]["0"]["tpm2-pcrs"])')
        expect "a volume, ${named:-by itself}" "$pcrs" "$volume"

        new_tpm
        creds() { run bin/systemd-creds --name=example --tpm2-device="$device" "$@"; }
        sealed=$(printf opens | creds encrypt --with-key=tpm2 $named - -)
        # As if the machine had started with another Secure Boot policy.
        TPM2TOOLS_TCTI=$device within "$work/bookworm" bin/tpm2_pcrextend 7:sha256="$(printf '%064d' 1)"
        expect "a credential under another policy, ${named:-by itself}" "$(creds decrypt - - <<<"$sealed" || echo no)" "$credential"
    done
    new_tpm
    sealed=$(printf opens | creds encrypt --with-key=tpm2 --tpm2-pcrs= - -)
    expect "a credential, --tpm2-pcrs=, nothing has changed" "$(creds decrypt - - <<<"$sealed" || echo no)" "$unbound"
done
