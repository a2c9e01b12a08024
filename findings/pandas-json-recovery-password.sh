#!/usr/bin/env bash
# Can pandas read the JSON that it has written? Not if a column holds BitLocker recovery passwords without their dashes: `read_csv` makes whole Python numbers of the 48 digits
# (so zeros in front are gone), `to_json` writes every digit, as a number, and `read_json` refuses that file: "Value is too big!". Others do worse: jq reads a rounded number of
# 16 or 17 digits, without an error, and the rest of the key is lost. `read_csv(..., dtype=str)` keeps the passwords.
#
# Seen with pandas 3.1.2 and jq 1.6 (Debian 12); no password is a real one.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/unpack"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
expect() { [ "$2" = "$3" ] || { echo "$1: $2, and it was: $3" >&2; exit 1; }; echo "$1: $2"; }
unpack bookworm "$work/debian" jq
python3 -m venv "$work/python"
"$work/python/bin/pip" install --quiet --disable-pip-version-check pandas==3.1.2
cd "$work"

cat >keys.csv <<'CSV'
computer,password
PC-1,471207278498422125177177561902537405468006693451
PC-2,000011278498422125177177561902537405468006693451
CSV
cat >convert.py <<'PYTHON'
import sys

import pandas

kind = {"numbers": None, "text": str}[sys.argv[1]]
pandas.read_csv("keys.csv", dtype=kind).to_json(sys.argv[1], orient="values")
try:
    print(pandas.read_json(sys.argv[1], dtype=False).values.tolist())
except ValueError as error:
    print("ValueError:", error)
PYTHON
pandas() { python/bin/python convert.py "$1"; }

expect "pandas reads its own file" "$(pandas numbers | cut -d ' ' -f 1-5)" "ValueError: Value is too big!"
expect "the file" "$(cat numbers)" \
    '[["PC-1",471207278498422125177177561902537405468006693451],["PC-2",11278498422125177177561902537405468006693451]]'
expect program "$(within debian bin/jq --version)" jq-1.6
expect "jq reads it" "$(within debian bin/jq -c . numbers)" '[["PC-1",4.712072784984221e+47],["PC-2",1.1278498422125176e+43]]'
expect "pandas with dtype=str" "$(pandas text)" \
    "[['PC-1', '471207278498422125177177561902537405468006693451'], ['PC-2', '000011278498422125177177561902537405468006693451']]"
