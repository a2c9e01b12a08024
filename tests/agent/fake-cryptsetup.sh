#!/bin/sh
# A fake cryptsetup that runs the file `behaviour` in its directory. This script is never written to
# while it runs: each test links to it, and writes its files next to the link.
here=$(dirname "$0")
echo "$*" >>"$here/calls"
env >>"$here/environment"
if [ "$1" = --version ]; then
    cat "$here/version"
    exit 0
fi
# shellcheck source=/dev/null # The file is created at run time.
. "$here/behaviour"
