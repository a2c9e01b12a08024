#!/usr/bin/env bash
# What does an account see of BitLocker recovery objects that it may not read? Their names, and no error.
#
# Seen with Samba 4.17.12 (Debian 12; the script uses the installed samba and ldap-utils): every search succeeds. Without rights, an object matches
# (objectClass=*) but not (uSNChanged>=1), so a search for changes finds "nothing new". With "read" it matches that too, but a filter on the password
# matches only with "control access" as well.
set -euo pipefail
if [ "$(id -u)" != 0 ] || ! command -v samba ldapsearch >/dev/null; then
    echo "SKIPPED: needs root, samba-ad-provision and ldap-utils"
    exit 0
fi
work=$(mktemp -d)
trap 'kill "${server:-}" 2>/dev/null; wait; rm -rf "$work"' EXIT
address=127.79.0.1 base=DC=corp,DC=example password=Passw0rd-12
samba-tool domain provision --realm=CORP.EXAMPLE --domain=CORP --dns-backend=NONE --host-name=dc1 --adminpass=$password --targetdir="$work" \
    --option=interfaces=$address/8 "--option=bind interfaces only=yes" "--option=server services=ldap" >/dev/null 2>&1
database=(-H "$work/private/sam.ldb")
samba-tool user create sync $password "${database[@]}" -s "$work/etc/smb.conf" >/dev/null
for n in 1 2 3; do
    printf '%s\n' "dn: CN=2026-03-29T03:15:00-00:00{0000000$n-0000-4000-8000-000000000000},CN=DC1,OU=Domain Controllers,$base" \
        "objectClass: msFVE-RecoveryInformation" "msFVE-RecoveryGuid: 000000000000000$n" "msFVE-RecoveryPassword: secret" ""
done | ldbadd "${database[@]}" >/dev/null
sid=$(ldbsearch "${database[@]}" sAMAccountName=sync objectSid | sed -n 's/^objectSid: //p')
samba --foreground --no-process-group --model=single --configfile="$work/etc/smb.conf" "--option=log file=$work/log" "--option=pid directory=$work" &
server=$!
search() { LDAPTLS_REQCERT=never ldapsearch -LLL -x -H ldaps://$address -D sync@corp.example -w $password -b $base "$1" 1.1; }
for _ in $(seq 120); do search '(cn=sync)' >/dev/null 2>&1 && break; sleep 1; done

expect() {
    local seen=() found
    for filter in '(objectClass=*)' '(uSNChanged>=1)' '(msFVE-RecoveryPassword=*)'; do
        found=$(search "$filter")
        seen+=("$(grep -c '^dn: CN=2026' <<<"$found" || true)")
    done
    [ "${seen[*]}" = "$2" ] || { echo "$1: ${seen[*]}, and it was: $2" >&2; exit 1; }
    echo "$1: ${seen[*]}"
}
grant() {
    samba-tool dsacl set --action=allow --objectdn=$base "--sddl=(OA;CIIO;$1;;ea715d30-8f53-40d0-bd1e-6109186d782c;$sid)" "${database[@]}" -s "$work/etc/smb.conf" >/dev/null
}
expect "no rights" "3 0 0"
grant RP
expect "read" "3 3 0"
grant CR
expect "read and control access" "3 3 3"
