#!/usr/bin/env bash
# For what does `podman-compose up -d --wait` wait with the Podman of Debian 12? For nothing, and it ends with 0: a loop that upgrades one replica after the other so stops all of them
# almost at once. `depends_on` with `condition: service_healthy` doesn't hold back a service either. Both want Podman 4.6; with an older one there is only a warning.
#
# Seen with podman-compose 1.6.0 and Podman 4.3.1 (Debian 12). What does wait: `until podman healthcheck run NAME; do sleep 1; done`.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/unpack"
[ "$(id -u)" = 0 ] || { echo "SKIPPED: wants root" && exit 0; }
work=$(mktemp -d)
trap 'compose down --timeout 0 >"$work/log" 2>&1 || cat "$work/log" >&2; rm -rf "$work"' EXIT
expect() { [ "$2" = "$3" ] || { echo "$1: $2, and it was: $3" >&2; exit 1; }; echo "$1: $2"; }
compose() { timeout 60 "$work/venv/bin/podman-compose" --in-pod=false --podman-path "$work/podman" --file "$work/compose.yaml" "$@"; }
unpack bookworm "$work/debian" podman runc busybox-static
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install --quiet --disable-pip-version-check podman-compose==1.6.0

# Podman with its own libraries, but with the C library that fits the system's loader; and without systemd, images and a network.
libraries=$work/debian/usr/lib/x86_64-linux-gnu
rm "$libraries"/lib{c,m}.so.6
cat >"$work/podman" <<END
#!/bin/sh
export LD_LIBRARY_PATH=$libraries CONTAINERS_CONF=$work/containers.conf DISABLE_HC_SYSTEMD=true
exec $work/debian/usr/bin/podman --root $work/storage --runroot $work/run --storage-driver vfs "\$@"
END
chmod +x "$work/podman"
cat >"$work/containers.conf" <<END
containers = {default_ulimits = ["nofile=1024:1024", "nproc=1000:1000"]}
network = {network_config_dir = "$work/networks"}
[engine]
conmon_path = ["$work/debian/usr/bin/conmon"]
runtime = "$work/debian/usr/sbin/runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
lock_type = "file"
tmp_dir = "$work/tmp"
END
mkdir -p "$work/image/bin"
cp "$work/debian/usr/bin/busybox" "$work/image/bin/sleep"
cat >"$work/compose.yaml" <<END
name: example
x-common: &common {x-podman.rootfs: $work/image, command: [sleep, "1000"], network_mode: none}
services:
  database:
    <<: *common
    healthcheck: {test: [CMD, sleep, never], interval: 1s}  # Always fails.
  server:
    <<: *common
    depends_on: {database: {condition: service_healthy}}
END

expect programs "$(compose --version | paste -sd ,)" "podman-compose version 1.6.0,podman version 4.3.1"
expect "up -d --wait" "$(compose up -d --wait >"$work/log" 2>&1; echo $?)" 0
grep -o 'Ignore.*podman.*' "$work/log"
expect "running" "$("$work/podman" ps --format '{{.Names}}' | sort | paste -sd ,)" "example_database_1,example_server_1"
expect "database" "$("$work/podman" healthcheck run example_database_1)" unhealthy
