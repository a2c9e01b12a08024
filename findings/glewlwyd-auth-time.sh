#!/usr/bin/env bash
# Glewlwyd 2.7.5 (Debian 12, SQLite) with the defaults of its OpenID Connect plugin surprises a client twice. RFC 7636 expects a server
# without PKCE to ignore code_challenge, but Glewlwyd answers invalid_request, without a description. And the ID token of the code flow
# has auth_time 0, a second after the password was typed and although max_age was sent. The value is right only if the token request
# carries the browser's session cookie, which a test with one cookie jar does, and a client on a server never does.
#
# Seen: with code_challenge: error=invalid_request. Token request without the cookie: auth_time 0. With it: the time of the login.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/unpack"
work=$(mktemp -d)
trap 'kill "${server:-}" 2>/dev/null; rm -rf "$work"' EXIT
expect() { [ "$2" = "$3" ] || { echo "$1: $2, and it was: $3" >&2; exit 1; }; echo "$1: $2"; }
unpack bookworm "$work/debian" glewlwyd
cd "$work"
port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
api=http://127.0.0.1:$port/api back=https://client.test/back
python3 -c 'import sqlite3, sys; sqlite3.connect("db").executescript(sys.stdin.read())' <debian/usr/share/dbconfig-common/data/glewlwyd/install/sqlite3
sed -e "s|\"/usr/|\"$work/debian/usr/|; s|^port=.*|port=$port\nbind_address=\"127.0.0.1\"|; s|_G_EXTRNAL_URL_|http://127.0.0.1:$port|" \
    -e 's|^log_mode=.*|log_mode="console"|; s|^@include.*|database = { type = "sqlite3"; path = "db"; };|' \
    debian/usr/share/glewlwyd/templates/glewlwyd-debian.conf.properties >conf
debian/usr/lib64/ld-linux-x86-64.so.2 --library-path debian/usr/lib/x86_64-linux-gnu debian/usr/bin/glewlwyd --config-file=conf >log 2>&1 &
server=$!

web() { curl -sSf --noproxy '*' -b jar -c jar "$@"; }
send() { web -X "$1" "$api/$2" -H 'Content-Type: application/json' -d "$3"; }
web --retry 30 --retry-connrefused --retry-delay 1 -o /dev/null "http://127.0.0.1:$port/config" 2>/dev/null
send POST auth/ '{"username": "admin", "password": "password"}'
send POST user/ '{"username": "alice", "password": "alice", "scope": ["openid"], "enabled": true}'
send POST client/ '{"client_id": "c", "enabled": true, "scope": [], "redirect_uri": ["'$back'"], "authorization_type": ["code"]}'
send POST mod/plugin/ '{"module": "oidc", "name": "oidc", "display_name": "OIDC", "parameters": {"iss": "'"$api"'/oidc", "jwt-type": "sha",
    "jwt-key-size": "256", "key": "0123456789abcdef0123456789abcdef", "auth-type-code-enabled": true, "pkce-allowed": false}}'
rm jar
send POST auth/ '{"username": "alice", "password": "alice"}'
send PUT auth/grant/c '{"scope": "openid"}'

authorize() { web -o /dev/null -w '%{redirect_url}' "$api/oidc/auth?response_type=code&client_id=c&redirect_uri=$back&scope=openid&nonce=n&max_age=300&g_continue$1"; }
expect "with code_challenge" "$(authorize "&code_challenge_method=S256&code_challenge=$(printf 'a%.0s' {1..43})")" "$back?error=invalid_request"
auth_time() {
    local code
    code=$(authorize "")
    curl -sSf --noproxy '*' "$@" "$api/oidc/token" -d "grant_type=authorization_code&client_id=c&redirect_uri=$back&code=${code##*code=}" |
        python3 -c 'import base64, json, sys; print(json.loads(base64.urlsafe_b64decode(json.load(sys.stdin)["id_token"].split(".")[1] + "=="))["auth_time"])'
}
expect "auth_time without the cookie" "$(auth_time)" 0
expect "auth_time with the cookie is recent" "$(($(date +%s) - $(auth_time -b jar) < 300))" 1
