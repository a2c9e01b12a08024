#!/bin/bash
# Runs cryptsetup with minimal PBKDF parameters. This avoids the seconds that the PBKDF benchmark
# and each unlock attempt would take.
arguments=()
while [ $# -gt 0 ]; do
    case $1 in
        --iter-time) arguments+=(--pbkdf-force-iterations 4 --pbkdf-memory 32 --pbkdf-parallel 1) && shift 2 ;;
        *) arguments+=("$1") && shift ;;
    esac
done
exec /usr/sbin/cryptsetup "${arguments[@]}"
