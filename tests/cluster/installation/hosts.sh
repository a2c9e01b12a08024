#!/bin/sh
# Simulates three hosts on one machine, for tests/cluster/installation/install.rs. Each has its own network, a
# copy of the file system, and a fake systemctl that supports one service.
# Usage: hosts.sh up|down DIR PROGRAM
set -eu
dir=$2
name=hf$(basename "$dir" | tr -cd 'a-z0-9' | tail -c 6)
case "$1" in
up)
    # Writes go to this tmpfs, because an overlay's upper layer must not be inside its lower layer.
    mount -t tmpfs tmpfs "$dir"
    ip link add "$name" type bridge
    ip link set "$name" up
    for n in 1 2 3; do
        host=$dir/$n root=$dir/$n/root
        mkdir -p "$host/upper" "$host/work" "$root"
        mount -t overlay overlay -o "lowerdir=/,upperdir=$host/upper,workdir=$host/work" "$root"
        mount --rbind /dev "$root/dev"
        mount --make-rslave "$root/dev"
        mount -t proc proc "$root/proc"
        mount -t tmpfs tmpfs "$root/tmp"
        # The overlay does not show a program that is on another mount.
        [ -e "$root$3" ] || install -D /dev/null "$root$3"
        mount --bind "$3" "$root$3"
        mkdir -p "$root/etc/qemu/fsfreeze-hook.d" "$root/run/test"
        (umask 077 && echo 'correct horse battery staple' > "$root/run/test/passphrase")
        # A second overlay stands in for a removable medium.
        mkdir -p "$host/medium/lower" "$host/medium/upper" "$host/medium/work" "$root/media/safe"
        mount -t overlay overlay -o "lowerdir=$host/medium/lower,upperdir=$host/medium/upper,workdir=$host/medium/work" "$root/media/safe"
        printf '127.0.0.1 localhost\n10.231.77.1 keys1\n10.231.77.2 keys2\n10.231.77.3 keys3\n' > "$root/etc/hosts"
        cat > "$root/usr/local/bin/systemctl" <<'EOF'
#!/bin/sh
grep -qxF "systemctl $*" /run/test/fails 2>/dev/null && { echo "it is to fail" >&2; exit 1; }
while grep -qxF "systemctl $*" /run/test/hangs 2>/dev/null; do touch /run/test/hung; sleep 0.05; done
case "$*" in
"enable --now holdfast")
    install -d -o holdfast -g holdfast -m 0700 /var/lib/holdfast
    if [ -e /etc/credstore.encrypted/holdfast.root-key ]; then
        export CREDENTIALS_DIRECTORY=/tmp/credentials
        install -d -o holdfast $CREDENTIALS_DIRECTORY
        systemd-creds decrypt /etc/credstore.encrypted/holdfast.root-key - |
            install -o holdfast -m 0400 /dev/stdin $CREDENTIALS_DIRECTORY/holdfast.root-key
    fi
    setsid setpriv --reuid holdfast --regid holdfast --clear-groups \
        /usr/bin/holdfast server --config /etc/holdfast/server.toml > /run/test/log 2>&1 < /dev/null &
    echo $! > /run/test/pid
    ;;
"disable --now holdfast")
    pid=$(cat /run/test/pid 2>/dev/null) || exit 0
    kill "$pid" 2>/dev/null || exit 0
    while kill -0 "$pid" 2>/dev/null; do sleep 0.05; done
    ;;
esac
while grep -qxF "systemctl $*" /run/test/hangs-afterwards 2>/dev/null; do sleep 0.05; done
EOF
        cat > "$root/usr/local/bin/useradd" <<'EOF'
#!/bin/sh
grep -qx "useradd" /run/test/fails 2>/dev/null && { echo "it is to fail" >&2; exit 1; }
exec /usr/sbin/useradd "$@"
EOF
        cat > "$root/usr/local/bin/systemd-creds" <<'EOF'
#!/bin/sh
# The kernel's resource manager would release the session that the previous process has left.
tpm2_flushcontext --tcti "$SYSTEMD_TPM2_DEVICE" --loaded-session </dev/null 2>/dev/null
exec /usr/bin/systemd-creds "$@"
EOF
        chmod +x "$root/usr/local/bin/systemctl" "$root/usr/local/bin/useradd" "$root/usr/local/bin/systemd-creds"
        ip netns add "$name$n"
        ip link add "$name$n" type veth peer name eth0 netns "$name$n"
        ip link set "$name$n" master "$name" up
        ip -n "$name$n" addr add "10.231.77.$n/24" dev eth0
        ip -n "$name$n" link set eth0 up
        ip -n "$name$n" link set lo up
    done
    echo "$name"
    ;;
down)
    for n in 1 2 3; do
        root=$dir/$n/root
        [ ! -s "$root/run/test/pid" ] || kill -9 "$(cat "$root/run/test/pid")" 2>/dev/null || :
        ip netns del "$name$n" 2>/dev/null || :
        umount -l "$root/media/safe" "$root/tmp" "$root/proc" "$root/dev" "$root" 2>/dev/null || :
    done
    ip link del "$name" 2>/dev/null || :
    umount -l "$dir" 2>/dev/null || :
    ;;
esac
