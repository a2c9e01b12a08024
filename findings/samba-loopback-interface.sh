#!/usr/bin/env bash
# How does one give Samba's domain controller an address of its own on this machine? By `interfaces = 127.0.0.7` and `bind interfaces only = yes`, one should think, for Linux lets any
# program listen there. But Samba takes an address without a mask only if an interface has exactly that one, and `lo` has 127.0.0.1. So it warns ("no network interfaces found"), keeps
# running, and listens on no port at all. With `127.0.0.7/32` it is the same, and only `127.0.0.7/8` works.
#
# Seen with Samba 4.17.12 (Debian 12).
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/unpack"
[ "$(id -u)" = 0 ] || { echo "SKIPPED: wants root" && exit 0; }
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
expect() { [ "$2" = "$3" ] || { echo "$1: $2, and it was: $3" >&2; exit 1; }; echo "$1: $2"; }
unpack bookworm "$work/debian" samba samba-ad-provision samba-dsdb-modules samba-vfs-modules
cd "$work"

# A domain of one controller that does nothing but LDAP.
mkdir -p debian/tmp debian/run
printf '%s\n' root:x:0:0::/: nobody:x:65534:65534::/: >debian/etc/passwd
printf '%s\n' root:x:0: users:x:100: nogroup:x:65534: >debian/etc/group
rm -f debian/etc/samba/smb.conf
unshare --net chroot debian /usr/bin/samba-tool domain provision --realm=EXAMPLE.TEST --domain=EXAMPLE --host-name=dc --host-ip=127.0.0.7 --dns-backend=NONE \
    --option="server services = ldap" &>log || { cat log; exit 1; }

# Where it listens for LDAP over TLS, within 10 seconds: in a network of its own, so that nothing else on this machine is in the way.
listens() {
    # shellcheck disable=SC2016 # The inner shell expands the variables.
    unshare --net --pid --kill-child sh -c '
        ip link set lo up
        chroot debian /usr/sbin/samba --interactive --model=single --option="interfaces=$1" --option="bind interfaces only=yes" >log 2>&1 &
        for _ in $(seq 50); do
            found=$(ss -Htln "sport = 636" | awk "{ print \$4 }")
            [ -z "$found" ] || break
            sleep 0.2
        done
        kill -0 $! && echo "${found:-nowhere, and runs}"' sh "$1"
}
expect program "$(chroot debian /usr/sbin/samba --version)" "Version 4.17.12-Debian"
expect "interfaces = 127.0.0.7/8" "$(listens 127.0.0.7/8)" 127.0.0.7:636
expect "interfaces = 127.0.0.7" "$(listens 127.0.0.7)" "nowhere, and runs"
expect "what it says" "$(grep -o 'WARNING: .*' log)" "WARNING: no network interfaces found"
expect "interfaces = 127.0.0.7/32" "$(listens 127.0.0.7/32)" "nowhere, and runs"
