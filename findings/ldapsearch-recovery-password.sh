#!/usr/bin/env bash
# ldapsearch writes the last digit of every BitLocker recovery password on a line of its own.
#
# The name of Active Directory's attribute, the colon, the blank and the 55 characters of a password are 79, and lines of LDIF end after 78.
# So `ldapsearch ... | grep msFVE-RecoveryPassword` gives 47 digits that look whole, for every key. What is left does not say which digit is
# missing: each place in the last group has one that makes the group divisible by 11.
#
# Seen with OpenLDAP 2.5.13 (Debian 12), asked a directory of its own whose schema has that attribute; no password is a real one.
set -euo pipefail

work=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill "$server"; rm -rf "$work"' EXIT
cd "$work"
version=2.5.13+dfsg-5
apt-get download "slapd=$version" "ldap-utils=$version" "libldap-2.5-0=$version" libltdl7 libodbc2 libsasl2-2 libwrap0 >apt.log 2>&1 || { cat apt.log; exit 1; }
for package in *.deb; do dpkg -x "$package" system; done
LD_LIBRARY_PATH=$(dirname "$(find "$work/system" -name 'libldap-2.5.so.0')")
export LD_LIBRARY_PATH

# The attribute as Active Directory has it, in a class of our own.
mkdir data
cat >slapd.conf <<CONF
include $work/system/etc/ldap/schema/core.schema
modulepath $work/system/usr/lib/ldap
moduleload back_mdb
attributetype ( 1.2.840.113556.1.4.1964 NAME 'msFVE-RecoveryPassword' EQUALITY caseExactMatch SYNTAX 1.3.6.1.4.1.1466.115.121.1.15 SINGLE-VALUE )
objectclass ( 1.3.6.1.4.1.32473.1 NAME 'recoveryInformation' SUP top STRUCTURAL MUST ( cn \$ msFVE-RecoveryPassword ) )
database mdb
suffix "o=example"
directory $work/data
access to * by * read
CONF
password=471207-278498-422125-177177-561902-537405-468006-693451
cat >entries.ldif <<LDIF
dn: o=example
objectClass: organization
o: example

dn: cn=key,o=example
objectClass: recoveryInformation
cn: key
msFVE-RecoveryPassword: $password
LDIF
system/usr/sbin/slapadd -f slapd.conf -l entries.ldif
socket="ldapi://${work//\//%2F}%2Fsocket"
system/usr/sbin/slapd -f slapd.conf -h "$socket" -d 0 &
server=$!

search() { system/usr/bin/ldapsearch -x -LLL -H "$socket" -b o=example "$@" '(cn=key)' msFVE-RecoveryPassword; }
for _ in $(seq 100); do search >folded 2>/dev/null && break; sleep 0.1; done
found=$(grep RecoveryPassword folded | cut -d ' ' -f 2)
whole=$(search -o ldif-wrap=no | grep RecoveryPassword | cut -d ' ' -f 2)

echo "OpenLDAP $version"
echo "ldapsearch | grep:               $found"
echo "ldapsearch -o ldif-wrap=no | ...: $whole"
[ "$found" = "${password%?}" ] && [ "$whole" = "$password" ] || { echo "CHANGED: this is not what was seen before"; exit 1; }

# All six-digit groups that are left with these five digits when one is lost.
rest=${found##*-}
fits=$(for at in 0 1 2 3 4 5; do for digit in 0 1 2 3 4 5 6 7 8 9; do
    group="${rest:0:at}$digit${rest:at}"
    [ $((10#$group % 11)) != 0 ] || [ $((10#$group)) -gt 720885 ] || echo "$group"
done; done | sort -u | tr '\n' ' ')
echo "groups that $rest may have been: $fits"
[ "$(wc -w <<<"$fits")" -gt 1 ] || { echo "CHANGED: only one group fits"; exit 1; }
