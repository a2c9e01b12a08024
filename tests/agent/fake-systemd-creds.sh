#!/bin/sh
# A fake systemd-creds that encrypts with the file `key` in the directory given by --tpm2-device,
# and fails while the file `busy` exists. Like systemd 259 and later, it binds to PCR 7 (the file
# `pcr7`) only if that PCR is named.
policy=any
for arg in "$@"; do
    case $arg in
    --tpm2-device=*) tpm=${arg#*=} ;;
    --tpm2-pcrs=7) policy=now ;;
    esac
done
if [ -e "$tpm/busy" ]; then
    echo "the TPM is busy" >&2
    exit 1
fi
key=$(cat "$tpm/key")
now=$(cat "$tpm/pcr7")
if [ "$1" = encrypt ]; then
    [ "$policy" = any ] || policy=$now
    { printf '%s/%s:' "$key" "$policy" && cat; } | base64
    exit
fi
opened=$(base64 -d)
# While the file `lockout` exists, this behaves like systemd 262 on a TPM in lockout: it still opens
# a new credential (here, only the agent's probe), and fails on an older one with this message.
if [ -e "$tpm/lockout" ] && [ "${opened#*:}" != probe ]; then
    echo "Failed to unseal secret using TPM2: No locks available" >&2
    exit 1
fi
case $opened in
"$key/any":* | "$key/$now":*) printf %s "${opened#*:}" ;;
*) echo "another TPM or system has sealed this" >&2 && exit 1 ;;
esac
