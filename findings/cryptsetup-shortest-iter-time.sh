#!/usr/bin/env bash
# A key slot for a random key needs no slow derivation, and `--iter-time 1` looks like the way to a quick one. It isn't: with LUKS2's own argon2id, cryptsetup never goes below 64 MiB and 4
# iterations by itself. The slot takes a large part of a second to open on a small machine, and as much memory as any other; adding it runs a benchmark first. Only the parameters themselves
# (--pbkdf-force-iterations, --pbkdf-memory, --pbkdf-parallel) are taken as they are, down to 32 KiB, and without a benchmark.
#
# Seen with cryptsetup 2.8.8.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/unpack"
[ "$(id -u)" = 0 ] || { echo "SKIPPED: cryptsetup keeps its locks where only root may" && exit 0; }
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
expect() { [ "$2" = "$3" ] || { echo "$1: $2, and it was: $3" >&2; exit 1; }; echo "$1: $2"; }

root=$work/forky
unpack forky "$root" cryptsetup-bin libssl3t64
run() { within "$root" sbin/cryptsetup "$@"; }
expect cryptsetup "$(run --version | cut -d ' ' -f 2)" 2.8.8

image=$work/image
truncate -s 32M "$image"
echo -n first > "$work/first"
echo -n second > "$work/second"
least=(--pbkdf-force-iterations 4 --pbkdf-memory 32 --pbkdf-parallel 1)
run luksFormat -q --type luks2 "${least[@]}" --key-file "$work/first" "$image"
costs() { run luksDump "$image" | awk '/^  '"$1"': luks2/ { in_slot = 1 } in_slot && /Time cost|Memory/ { printf "%s%s", sep, $NF; sep = " and " } in_slot && /Memory/ { exit }'; }
add() { run luksAddKey -q --debug "$@" --key-file "$work/first" "$image" "$work/second" | grep -c 'Running argon2id() benchmark' || :; }

expect "benchmarks for --iter-time 1" "$(add --iter-time 1)" 1
expect "its iterations and KiB" "$(costs 1)" "4 and 65536"
expect "benchmarks with all three parameters" "$(add "${least[@]}")" 0
expect "its iterations and KiB" "$(costs 2)" "4 and 32"
