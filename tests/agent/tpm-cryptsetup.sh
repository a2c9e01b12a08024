#!/bin/sh
# Runs cryptsetup with the terminal `tpm` next to this script's link as the machine's TPM. systemd's
# plugin for cryptsetup accepts only a device that /sys/class/tpmrm lists.
tpm=$(dirname "$0")/tpm
case " $* " in
    *" --token-only "*) [ -e "$tpm" ] || exec /usr/sbin/cryptsetup "$@" ;;
    *) exec /usr/sbin/cryptsetup "$@" ;;
esac
# The kernel's resource manager would release what the previous process has left in the TPM.
tpm2_flushcontext --tcti "device:$tpm" --transient-object </dev/null
tpm2_flushcontext --tcti "device:$tpm" --loaded-session </dev/null
# shellcheck disable=SC2016 # The inner shell expands the variables.
exec unshare --mount sh -ec '
    mount -t tmpfs tmpfs /sys/class
    mkdir -p /sys/class/tpmrm/full
    mount --bind "$0" /dev/full
    exec /usr/sbin/cryptsetup "$@"' "$tpm" "$@"
