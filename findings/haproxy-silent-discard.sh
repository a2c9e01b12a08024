#!/usr/bin/env bash
# What does a sender see if HAProxy's only backend, such as a syslog server, is stopped? A reset, one should think: HAProxy has data that it could not deliver, and a socket that is closed
# with unread data resets its connection. But HAProxy has already read the data. It retries the backend for three seconds, discards the data, and closes in order, with TLS even with a
# close_notify. The sender sees exactly what it sees after a delivery, so for a protocol without acknowledgements (RFC 5425, RFC 6587), an orderly close proves nothing.
#
# Seen with HAProxy 2.6.12 (Debian 12).
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/unpack"
work=$(mktemp -d)
proxy=
trap '[ -z "$proxy" ] || kill "$proxy"; rm -rf "$work"' EXIT
expect() { [ "$2" = "$3" ] || { echo "$1: $2, and it was: $3" >&2; exit 1; }; echo "$1: $2"; }
unpack bookworm "$work/debian" haproxy
cd "$work"

read -r tcp tls backend < <(python3 -c '
import socket
print(*(one.getsockname()[1] for one in [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]))')
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -addext subjectAltName=DNS:localhost -keyout proxy.pem.key -out proxy.pem 2>/dev/null
cat >proxy.conf <<END
listen syslog
    bind 127.0.0.1:$tcp
    bind 127.0.0.1:$tls ssl crt proxy.pem
    timeout connect 5s
    timeout client 60s
    timeout server 60s
    server collector 127.0.0.1:$backend
END
within debian sbin/haproxy -D -n 100 -p proxy.pid -f proxy.conf
proxy=$(cat proxy.pid)

# Sends one message, closes the sending side, and prints how the connection ends: send tcp|tls running|stopped
send() {
    python3 - "$1" "${!1}" "$2" "$backend" <<'END'
import socket, ssl, sys, threading

transport, port, state, backend = sys.argv[1:]
received = []

def collect(listener):
    with listener.accept()[0] as connection:
        received.append(connection.makefile("rb").read())

if state == "running":
    threading.Thread(target=collect, args=[socket.create_server(("127.0.0.1", int(backend)))], daemon=True).start()

stream = socket.create_connection(("127.0.0.1", int(port)), timeout=60)
if transport == "tls":
    context = ssl.create_default_context(cafile="proxy.pem")
    context.options &= ~ssl.OP_IGNORE_UNEXPECTED_EOF
    stream = context.wrap_socket(stream, server_hostname="localhost", suppress_ragged_eofs=False)
stream.sendall(b"23 <109>1 - - - - - - text")

# A reset, or a TLS connection that ends without close_notify, raises an exception.
if transport == "tls":
    stream.unwrap()
    end = "close_notify"
else:
    stream.shutdown(socket.SHUT_WR)
    assert stream.recv(1) == b""
    end = "FIN"
print(f"{end}, {sum(map(len, received))} bytes delivered")
END
}
expect program "$(within debian sbin/haproxy -v | grep -o '^HAProxy version [0-9.]*')" "HAProxy version 2.6.12"
expect "TCP, backend running" "$(send tcp running)" "FIN, 26 bytes delivered"
expect "TCP, backend stopped" "$(send tcp stopped)" "FIN, 0 bytes delivered"
expect "TLS, backend running" "$(send tls running)" "close_notify, 26 bytes delivered"
expect "TLS, backend stopped" "$(send tls stopped)" "close_notify, 0 bytes delivered"
