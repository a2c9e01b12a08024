#!/bin/bash
# Runs a scenario on a host with a real systemd and the shipped units. The host is a container over
# a copy of this machine's files, with its own processes and network.
#   systemd.sh PROGRAM EMPTY_DIRECTORY portal|logins|rollout|custody|shares|dependencies|idle
# The scenario `rollout` is in rollout.sh, and takes the agent from the directory of PROGRAM.
# The scenario `custody` is in custody.sh. The scenario `idle` is an empty host for install/manual.py,
# which shares /media/safe, /mnt/backup and /mnt/packages with it.
# The scenarios `shares` and `dependencies` are in dependencies.sh.
set -euo pipefail

# The software TPM that the scenario `custody` starts.
TPM=swtpm:host=127.0.0.1,port=2321

# The first block of this language in the manual's section.
from_manual() {
    awk -v fence="\`\`\`$1" '/^## / { inside = $0 == "## 3. Configure the servers" }
        open && /^```/ { exit } open; inside && $0 == fence { open = 1 }' /test/portal.md
}
property() { systemctl show --value --property="$1" holdfast; }
wait_for() {
    local deadline=$((SECONDS + 180))
    while ((SECONDS < deadline)); do "$@" && return; sleep 0.1; done
    echo "timed out: $*" && return 1
}
has_ended() { [ "$(property SubState)" != running ]; }
has_logged() { journalctl --unit holdfast | grep "$1"; }

# Follows step 3 of docs/install/portal.md.
portal() {
    trap 'journalctl --unit holdfast --lines 20' ERR
    umask 027
    cd /test
    holdfast setup server --host localhost --no-ca-passphrase
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout portal.key -out portal.pem \
        -subj /CN=keys.example.org -addext subjectAltName=DNS:keys.example.org 2>/dev/null
    from_manual toml >portal.toml
    { grep '^portal_listen' portal.toml && grep -v '^portal_listen' /etc/holdfast/server.toml && grep -v '^portal_listen' portal.toml; } >server.toml
    cat server.toml >/etc/holdfast/server.toml

    bash -euc "$(from_manual sh)" 2>&1 | grep 'note: .*CAP_NET_BIND_SERVICE'
    wait_for curl --silent --output /dev/null --cacert portal.pem --resolve keys.example.org:443:127.0.0.1 https://keys.example.org/
    # Bit 10 is CAP_NET_BIND_SERVICE: the server has no other capability.
    grep -x 'CapBnd:.0000000000000400' "/proc/$(property MainPID)/status"
    [ "$(property NRestarts)" = 0 ]

    # Without the capability, the server names the remedy and is not restarted.
    rm -r /etc/systemd/system/holdfast.service.d
    systemctl daemon-reload
    systemctl restart holdfast || :
    wait_for has_ended
    [ "$(property SubState) $(property ExecMainStatus)" = "failed 2" ]
    wait_for has_logged 'portal_listen.*CAP_NET_BIND_SERVICE'
    echo PASSED
}

# Opens a session for one second through PAM: log_in USER [VARIABLE=VALUE...]
log_in() {
    systemd-run --quiet --wait --property=PAMName=test --uid="$1" --property="Environment=${*:2}" sleep 1
}
saved_logins() { sed -n 's/.*"\(domain\|name\)": "\(.*\)".*/\2/p' /var/lib/holdfast-agent/logins.json | paste -sd ' '; }
has_logins() { [ "$(saved_logins)" = "$1" ]; }
has_no_note() { holdfast-agent status --output json | grep '"logins_note": *null'; }
set_locked_hint() {
    local path
    path=$(busctl call org.freedesktop.login1 /org/freedesktop/login1 org.freedesktop.login1.Manager GetSession s "$1" | cut -d '"' -f 2)
    busctl call org.freedesktop.login1 "$path" org.freedesktop.login1.Session SetLockedHint b "$2"
}
# Sets the agent's clock to a later minute of a future day, lets the agent observe the sessions, and
# compares olga's active days: has_active_days DAY COUNT
has_active_days() {
    minute=$((${minute:-0} + 16))
    echo "+$(($1 * 86400 - $(date +%s) % 86400 + minute * 60))" >/test/clock.new && mv /test/clock{.new,}
    touch /run/systemd/sessions/.event && rm /run/systemd/sessions/.event && sleep 0.3
    grep -B 4 '"olga"' /var/lib/holdfast-agent/logins.json | grep "\"active_days\": $2,"
}

# An open session gains a day only after input, and while it is unlocked and in the foreground.
active_days() {
    systemd-run --quiet --property=PAMName=test --uid=olga --property="Environment=$1" sleep infinity
    wait_for has_logins ' olga corp.example ivan  anna'
    local session
    session=$(loginctl list-sessions --no-legend | awk '$3 == "olga" { print $1 }')
    loginctl activate "$session"
    set_locked_hint "$session" true
    for _ in 1 2 3; do has_active_days 1 0; done
    set_locked_hint "$session" false
    wait_for has_active_days 1 1
    for _ in 1 2 3; do has_active_days 2 1; done
    set_locked_hint "$session" true
    for _ in 1 2 3; do has_active_days 3 1; done
    set_locked_hint "$session" false
    wait_for has_active_days 3 2
    systemd-run --quiet --property=PAMName=test --uid=anna --property="Environment=$1" sleep infinity
    wait_for has_logins ' anna  olga corp.example ivan'
    loginctl activate "$(loginctl list-sessions --no-legend | awk '$3 == "anna" { print $1 }')"
    for _ in 1 2 3; do has_active_days 4 2; done
    has_no_note
    loginctl terminate-seat seat0
}

# Runs set-passphrase with a wrong key, and expects this text:
#   set_passphrase TEXT [OPTION...] [COMMAND...]
set_passphrase() {
    local printed
    printed=$(systemd-run --quiet --wait --pipe "${@:2}" holdfast-agent set-passphrase <<<wrong 2>&1 || :)
    echo "${*:2}: ${printed##*$'\n'}"
    [[ $printed == *"$1"* ]]
}
has_seat() { test "$(loginctl show-seat --value -p ActiveSession seat0)" "$1" ""; }

# Only root and the active session at a seat get as far as the test of the key.
seats() {
    local tested='not a current recovery key' refused='own screen and keyboard'
    local anna=(--uid=anna -p PAMName=test)
    # Runs a command in the user's service manager. Its output comes through a FIFO, because
    # `systemd-run --user --pipe` needs a session bus.
    # shellcheck disable=SC2016 # The inner shell expands the variables.
    local desktop=(sh -c 'out=$(mktemp -u); mkfifo "$out"
        systemd-run --user --quiet sh -c "echo wrong | $* >$out 2>&1" && cat "$out"' sh)
    cp /etc/pam.d/test /etc/pam.d/systemd-user
    wait_for has_seat =
    set_passphrase "$tested"
    set_passphrase "$refused" --uid=anna
    set_passphrase "$refused" "${anna[@]}" "${desktop[@]}"
    systemd-run --quiet --unit=desktop "${anna[@]}" -p "Environment=$1" sleep infinity
    wait_for has_seat !=
    # A desktop's terminals run in the user's service manager. Other sessions do not count.
    set_passphrase "$tested" "${anna[@]}" "${desktop[@]}"
    set_passphrase "$refused" "${anna[@]}" -E XDG_SESSION_TYPE=tty -E XDG_SESSION_CLASS=user
    set_passphrase "$refused" "${anna[@]}" -E XDG_SESSION_CLASS=background
    set_passphrase "$refused" --uid=anna
    # The seat belongs to another user.
    set_passphrase "$refused" --uid=remote -p PAMName=test "${desktop[@]}"
    loginctl terminate-seat seat0
    wait_for has_seat =
    set_passphrase "$tested" --uid=1543201107 -p PAMName=test -p "Environment=$1"
    # A stopped logind leaves the session's file as it is.
    systemd-run --quiet --wait --pipe "${anna[@]}" -p "Environment=$1" sh -c \
        'touch /tmp/in; until [ -e /tmp/stopped ]; do sleep 0.1; done; holdfast-agent set-passphrase' </dev/null >/tmp/hung 2>&1 &
    wait_for test -e /tmp/in
    systemctl kill --signal=STOP systemd-logind
    touch /tmp/stopped
    wait_for grep 'systemctl restart systemd-logind' /tmp/hung
    systemctl kill --signal=CONT systemd-logind
}

# The agent, in the sandbox of its unit, records the console logins that systemd-logind reports.
logins() {
    trap 'journalctl --lines 40; cat /var/lib/holdfast-agent/logins.json' ERR
    mkdir -p /etc/holdfast
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout /dev/null -out /etc/holdfast/ca.pem -subj /CN=ca 2>/dev/null
    printf '%s\n' 'servers = ["127.0.0.1:1"]' 'node_ca = "/etc/holdfast/ca.pem"' \
        'firmware_uuid = "8c9d0e1f-2a3b-4c5d-6e7f-8091a2b3c4d5"' >/etc/holdfast/agent.toml
    sed 's,/usr/bin/,/usr/local/bin/,' /test/holdfast-agent.service >/etc/systemd/system/holdfast-agent.service
    printf '%s\n' 'account required pam_permit.so' 'auth required pam_permit.so' 'session required pam_systemd.so' >/etc/pam.d/test
    printf '%s:x:%s:100::/:/bin/sh\n' anna 4001 olga 4005 remote 4002 batch 4003 greeter 4004 display 998 ivan@corp.example 1543201107 >>/etc/passwd
    echo +0 >/test/clock
    printf '%s\n' '[Service]' "Environment=LD_PRELOAD=/usr/\$LIB/faketime/libfaketimeMT.so.1 FAKETIME_NO_CACHE=1" \
        'Environment=FAKETIME_TIMESTAMP_FILE=/test/clock FAKETIME_DONT_FAKE_MONOTONIC=1' >>/etc/systemd/system/holdfast-agent.service
    systemctl daemon-reload
    systemctl start dbus.socket dbus.service systemd-logind holdfast-agent

    local console='XDG_SEAT=seat0 XDG_SESSION_TYPE=wayland XDG_SESSION_CLASS=user'
    log_in anna "$console"
    log_in root "$console"
    log_in display "$console"
    log_in greeter XDG_SEAT=seat0 XDG_SESSION_TYPE=wayland XDG_SESSION_CLASS=greeter
    log_in remote XDG_SESSION_TYPE=tty XDG_SESSION_CLASS=user
    log_in batch XDG_SESSION_CLASS=background
    systemctl restart holdfast-agent
    log_in 1543201107 "$console"
    wait_for has_logins 'corp.example ivan  anna'
    wait_for has_no_note
    active_days "$console"
    seats "$console"
    echo PASSED
}

# shellcheck source=rollout.sh
rollout() { . /test/rollout.sh; }
# shellcheck source=custody.sh
custody() { . /test/custody.sh; }
shares() {
    # shellcheck source=dependencies.sh
    . /test/dependencies.sh
    starts_beside_shares
    refuses_other_users
    echo PASSED
}
dependencies() {
    # shellcheck source=dependencies.sh
    . /test/dependencies.sh
    starts_without_dependencies
    starts_with_a_wrong_clock
    echo PASSED
}
idle() { touch /run/idle && sleep infinity; }

boot() {
    cd "$1/root"
    ip link set lo up
    # Host-wide kernel settings are read-only.
    mount -t proc proc proc && mount --bind proc/sys proc/sys && mount -o remount,bind,ro proc/sys
    mount -t sysfs -o ro sysfs sys && mount -t cgroup2 cgroup2 sys/fs/cgroup
    mount -t tmpfs run run && mount -t tmpfs tmp tmp && mount -t tmpfs dev dev
    for device in null zero full random urandom tty fuse; do cp -a "/dev/$device" dev/; done
    mkdir dev/pts dev/shm && mount -t devpts -o newinstance devpts dev/pts && ln -s pts/ptmx dev/ptmx
    mkdir old && pivot_root . old
    # systemd mounts the credentials of a service in a namespace, from which they must propagate.
    exec chroot . sh -c "umount -l /old && rmdir /old && mount --make-rshared / && exec env -i container=other SYSTEMD_TPM2_DEVICE=$TPM /lib/systemd/systemd --unit=test.service"
}

contain() {
    local program=$1 dir=$2 root=$2/root scenario=$3
    mount -t tmpfs tmpfs "$dir"
    mkdir "$dir"/{upper,work,root}
    mount -t overlay overlay -o "lowerdir=/,upperdir=$dir/upper,workdir=$dir/work" "$root"
    # None of this machine's services may start.
    rm -rf "$root"/{etc,lib}/systemd/system/*.wants "$root"/lib/systemd/system-generators "$root/etc/fstab"
    mkdir "$root/test"
    cp "$0" "$(dirname "$0")"/../../../{docs/install/portal.md,deploy/systemd/holdfast-agent.service} "$root/test/"
    local installed=$root/usr/local/bin/holdfast
    local limit=180
    case $scenario in
    logins) installed+=-agent ;;
    custody) cp "$(dirname "$0")"/{custody.sh,../../../docs/operate/root-key-pkcs11.md} "$root/test/" ;;
    shares | dependencies)
        limit=900
        cp "$(dirname "$0")"/{dependencies.sh,../dependencies/services.py} "$root/test/"
        ;;
    idle)
        limit=${HOLDFAST_TEST_HOST_SECONDS:-900} installed=$root/test/program
        for shared in /media/safe /mnt/backup /mnt/packages; do
            mkdir -p "$root$shared" && mount --rbind "$shared" "$root$shared"
        done
        ;;
    rollout)
        limit=1200
        cp -r "$(dirname "$0")"/{rollout.sh,../../../deploy} "$program-agent" "$root/test/"
        ;;
    esac
    touch "$installed" && mount --bind "$program" "$installed"
    cat >"$root/etc/systemd/system/test.service" <<END
[Unit]
Wants=systemd-journald.service
SuccessAction=exit-force
FailureAction=exit-force
[Service]
ExecStart=/bin/bash -E /test/systemd.sh $scenario
StandardOutput=append:/test/output
RuntimeMaxSec=$limit
END
    group=$(findmnt --noheadings --types cgroup2 --output TARGET | head -n 1)/holdfast-test-$$
    mkdir "$group"
    trap 'find "$group" -depth -type d -exec rmdir {} \;' EXIT
    (
        echo "$BASHPID" >"$group/cgroup.procs"
        exec timeout -s KILL $((limit + 20)) unshare --pid --fork --kill-child --uts --ipc --net --cgroup --mount "$0" boot "$dir"
    ) || echo "the container ended with $?"
    cat "$root/test/output"
    grep -qx PASSED "$root/test/output"
}

case $1 in
portal | logins | rollout | custody | shares | dependencies | idle | boot | contain) "$@" ;;
*) exec unshare --mount --propagation private "$0" contain "$@" ;;
esac
