#!/usr/bin/env bash
# When is a job over that Bacula has cancelled? For the Director at once (status `A`), and the same job can run again, even with `AllowDuplicateJobs = no`. The client waits for
# the script before the job, and then runs the one after it: in the middle of the next run. That thaws or unlocks what the next run has frozen or locked, if it doesn't look at
# the job's id (`%i`).
#
# Seen with Bacula 9.6.7 (Debian 12).
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/unpack"
work=$(mktemp -d)
trap 'rm -f "$work"/hold-*; kill $(jobs -p) $(cat "$work"/*.pid) || true; wait; rm -rf "$work"' EXIT
expect() { [ "$2" = "$3" ] || { echo "$1: $2, and it was: $3" >&2; exit 1; }; echo "$1: $2"; }
unpack bookworm "$work/debian" bacula-director bacula-director-sqlite3 bacula-sd bacula-fd bacula-console
ln -s "$work"/debian/usr/lib/bacula/*.so "$work/debian/usr/lib/x86_64-linux-gnu"
cd "$work"
read -r dir sd fd < <(python3 -c '
import socket
sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]
print(*(one.getsockname()[1] for one in sockets))')

# What is run before and after: it writes that down, and before a job it takes until a file is gone.
cat >script <<'SCRIPT'
echo "$1 $2" >>log; while [ -e "hold-$1-$2" ]; do sleep 0.1; done
SCRIPT
touch log hold-before-{1,2}
own="WorkingDirectory = $work; PidDirectory = $work"
messages="Messages { Name = all; Append = $work/messages = all }"
director="Director { Name = dir; Password = x }"
cat >dir.conf <<CONF
Director { Name = dir; DirAddress = 127.0.0.1; DirPort = $dir; $own; Password = x; Messages = all; QueryFile = /dev/null; MaximumConcurrentJobs = 9 }
$messages
Catalog { Name = catalog; DbName = catalog; DbUser = "" }
Client { Name = fd; Address = 127.0.0.1; FdPort = $fd; Password = x; Catalog = catalog }
Storage { Name = sd; Address = 127.0.0.1; SdPort = $sd; Password = x; Device = files; MediaType = File }
Pool { Name = pool; PoolType = Backup; LabelFormat = volume }
FileSet { Name = files; Include { File = $work/script } }
Job {
  Name = example; Type = Backup; Level = Full; Client = fd; FileSet = files; Storage = sd; Pool = pool; Messages = all; AllowDuplicateJobs = no
  RunScript { RunsWhen = Before; Command = "sh script before %i" }
  RunScript { RunsWhen = After; RunsOnFailure = yes; Command = "sh script after %i" }
}
CONF
cat >sd.conf <<CONF
Storage { Name = sd; SdAddress = 127.0.0.1; SdPort = $sd; $own }
Device { Name = files; MediaType = File; ArchiveDevice = $work; LabelMedia = yes; RandomAccess = yes; AutomaticMount = yes }
$director
$messages
CONF
echo "FileDaemon { Name = fd; FdAddress = 127.0.0.1; FdPort = $fd; $own } $director $messages" >fd.conf
echo "Director { Name = dir; Address = 127.0.0.1; DirPort = $dir; Password = x }" >console.conf
within debian bin/sqlite3 catalog.db <debian/usr/share/dbconfig-common/data/bacula-director-sqlite3/install/sqlite3

for daemon in sd fd dir; do within debian "sbin/bacula-$daemon" -f -c "$work/$daemon.conf" &>"$daemon.out" & done
console() { within debian sbin/bconsole -c "$work/console.conf" <<<"$1"; }
begun() { for _ in $(seq 300); do ! grep -qx "$1" log || return 0; sleep 0.1; done; echo "not begun: $1" >&2; return 1; }
expect program "$(console quit | grep -o 'Version: [0-9.]*')" "Version: 9.6.7"
console "run job=example yes" >out
begun "before 1"
console "cancel jobid=1" >out
console "run job=example yes" >out
begun "before 2"
expect "status of the cancelled run" "$(console "list jobid=1" | awk '$2 == 1 { print $(NF - 1) }')" A
rm hold-before-1
begun "after 1"
rm hold-before-2
console "wait jobid=2" >out
expect "scripts by job" "$(paste -sd , log)" "before 1,before 2,after 1,after 2"
