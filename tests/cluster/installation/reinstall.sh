# shellcheck shell=bash
# The scenario `reinstall` of systemd.sh: the reasons why a stopped service might not come back.
: "${config:?systemd.sh sources this file after dependencies.sh}"

status_has() { [[ $(holdfast cluster status 2>&1) == *"$1"* ]]; }
has_restarted() { [ "$(property NRestarts)" = 1 ]; }

server_comes_back() {
    for removal in --remove --purge; do
        dpkg $removal holdfast >/dev/null
        has_ended
        dpkg --install /srv/holdfast_*.deb | grep 'systemctl enable --now holdfast'
        systemctl is-enabled holdfast
        systemctl start holdfast
    done

    # By default, systemd refuses the sixth start, and accepts an exit after SIGTERM as final.
    for _ in 1 2 3 4 5 6; do systemctl restart holdfast; done
    systemctl kill holdfast
    wait_for has_restarted
    wait_for discloses
}

# Sets one key of the running server's configuration, and expects a fault: reports_edit KEY VALUE TEXT
reports_edit() {
    { echo "$1 = '$2'" && grep -v "^$1 " original.toml; } >edited.toml
    cat edited.toml >"$config"
    wait_for status_has "$3"
}

reports_edits_that_prevent_a_start() {
    cp "$config" original.toml
    reports_edit auto_unseal_key_file /etc/holdfast/other.key 'check-config'
    reports_edit data_dir /var/lib/holdfast/other /var/lib/holdfast/other/IDENTITY
    reports_edit http_listen 192.0.2.1:7403 "can't listen on 192.0.2.1:7403"
}

agent_comes_back() {
    install_package holdfast-agent
    printf '%s\n' 'servers = ["127.0.0.1:1"]' 'node_ca = "/etc/holdfast/node-ca.pem"' \
        'firmware_uuid = "8c9d0e1f-2a3b-4c5d-6e7f-8091a2b3c4d5"' >/etc/holdfast/agent.toml
    systemctl enable --now holdfast-agent

    dpkg --remove holdfast-agent >/dev/null
    refused inactive systemctl is-active holdfast-agent
    install_package holdfast-agent
    systemctl is-enabled holdfast-agent
    wait_for systemctl is-active holdfast-agent

    # An installation does not overrule the administrator.
    systemctl disable --now holdfast-agent
    install_package holdfast-agent
    refused disabled systemctl is-enabled holdfast-agent
    refused inactive systemctl is-active holdfast-agent
}

# The child stands in for cryptsetup, which ignores SIGTERM while it derives the key, and must never
# be killed.
agent_unit_repeats_a_lost_signal() {
    local state=/var/lib/holdfast-agent
    cat >/test/agent <<'END'
(
    trap '' TERM
    touch "$STATE_DIRECTORY/started"
    while [ -d /proc/$$ ]; do sleep 0.1; done
    sleep 2
    trap 'touch "$STATE_DIRECTORY/terminated"; exit' TERM
    while :; do sleep 0.1 || :; done
) &
exec sleep infinity
END
    mkdir /run/systemd/system/holdfast-agent.service.d
    printf '%s\n' '[Service]' Type=exec ExecStart= 'ExecStart=/bin/sh /test/agent' TimeoutStopSec=15 \
        >/run/systemd/system/holdfast-agent.service.d/stand-in.conf
    systemctl daemon-reload

    systemctl start holdfast-agent
    wait_for test -e "$state/started"
    systemctl stop holdfast-agent
    test -e "$state/terminated"
}
