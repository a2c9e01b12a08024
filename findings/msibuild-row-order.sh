#!/usr/bin/env bash
# Does msibuild store the rows of a table in the order of their primary key? Not if a key column is null: it stores a new row with a null key column first, whatever its
# other key columns are. Others report that Windows Installer refuses unsorted tables (mdsteele/rust-msi, issues 41 and 59). The standard table Upgrade has such columns.
#
# Seen with msitools 0.101 (Debian 12).
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/unpack"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
expect() { [ "$2" = "$3" ] || { echo "$1: $2, and it was: $3" >&2; exit 1; }; echo "$1: $2"; }
unpack bookworm "$work/debian" msitools
cd "$work"
# Inserts the rows 2, 1 and 3 with this second key column, and prints their order.
order() {
    rm -f example.msi
    within debian bin/msibuild example.msi -q 'CREATE TABLE Example (First SHORT NOT NULL, Second CHAR(8) PRIMARY KEY First, Second)'
    for first in 2 1 3; do
        within debian bin/msibuild example.msi -q "INSERT INTO Example (First${1:+, Second}) VALUES ($first${1:+, $1})"
    done
    within debian bin/msiinfo export example.msi Example | tail -n +4 | cut -f1 | xargs
}
expect program "$(within debian bin/msiinfo --version)" "msiinfo (msitools) version 0.101"
expect "order without null" "$(order "'a'")" "1 2 3"
expect "order with null" "$(order "")" "3 1 2"
