#!/usr/bin/env bash
# What does borgmatic say if a backup fails, and then the command after it too? Only that the command has failed. Why there is no backup stands nowhere, not with `--verbosity 2`
# either, and `after: error` gets the same for its `{error}`. So it looks as if there were a backup. It is the same if the command before the backup fails.
#
# Seen with borgmatic 2.1.10 and Borg 1.2.4 (Debian 12), for a source directory that is missing.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/unpack"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
expect() { [ "$2" = "$3" ] || { echo "$1: $2, and it was: $3" >&2; exit 1; }; echo "$1: $2"; }
unpack bookworm "$work/debian" borgbackup
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install --quiet --disable-pip-version-check borgmatic==2.1.10
cat >"$work/borg" <<END
#!/usr/bin/env bash
. "$here/unpack"
PYTHONHOME=$work/debian/usr within $work/debian bin/python3 $work/debian/usr/bin/borg "\$@"
END
chmod +x "$work/borg"
export HOME=$work TMPDIR=$work
"$work/borg" init --encryption none "$work/repository"

# Makes a backup of a directory, with a command before it and one after it; prints whether it is made, or what `after: error` is told.
told() {
    cat >"$work/config.yaml" <<END
local_path: $work/borg
repositories: [{path: $work/repository}]
source_directories: [$work/$1]
source_directories_must_exist: true
commands:
  - {before: action, when: [create], run: ["$2"]}
  - {after: action, when: [create], run: ["$3"]}
  - {after: error, run: ["echo {error} >$work/told"]}
END
    echo nothing >"$work/told"
    if "$work/venv/bin/borgmatic" --config "$work/config.yaml" --verbosity 2 create >"$work/log" 2>&1; then echo "it is made" >"$work/told"; fi
    cat "$work/told"
}
missing="Source directories or root pattern paths do not exist: $work/missing"
after="Error running after action hook: Command 'exit 4' returned non-zero exit status 4."
expect program "$("$work/venv/bin/borgmatic" --version)" 2.1.10
expect "a good backup" "$(told debian/etc true true)" "it is made"
expect "no directory" "$(told missing true true)" "$missing"
expect "no directory, and the command after it fails" "$(told missing true "exit 4")" "$after"
expect "lines that name the reason" "$(grep -c "do not exist" "$work/log")" 0
expect "the commands before and after it fail" "$(told debian/etc "exit 3" "exit 4")" "$after"
