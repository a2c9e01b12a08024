#!/usr/bin/env bash
# Which password does the Rust crate connection-string read from `password='it''s'`? Not `it's`, as ADO.NET does (inside quotes, two stand for one), but `it''s`. And `a{b}c`, which
# needs no quotes in ADO.NET, becomes `abc`, while `a=b` is refused. So a login fails by a string that works in .NET. What both read alike: quotes of the kind that isn't in the value.
#
# Seen with connection-string 0.2.0 (crates.io), beside the SqlConnectionStringBuilder of Mono 6.8 (Debian 12). tiberius, the client of SQL Server, reads ADO.NET's strings by that crate
# up to 0.12.3; 0.13.0 has a reader of its own, which gets these right.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
. "$here/unpack"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
unpack bookworm "$work/debian" mono-csharp-shell libmono-system-data4.0-cil
cd "$work"

cat >strings.txt <<'STRINGS'
password='it''s'
password="say ""so"""
password=a{b}c
password=a=b
password="it's"
password='a{b}=c'
STRINGS

mkdir -p rust/src
cat >rust/Cargo.toml <<'TOML'
[package]
name = "read"
edition = "2021"
[dependencies]
connection-string = "=0.2.0"
TOML
cat >rust/src/main.rs <<'RUST'
fn main() {
    for line in std::io::stdin().lines().map(Result::unwrap) {
        let read = line.parse::<connection_string::AdoNetString>();
        println!("{}", read.map_or("(refused)".to_owned(), |found| found["password"].clone()));
    }
}
RUST
cargo build --quiet --manifest-path rust/Cargo.toml --target-dir rust/target
rust/target/debug/read <strings.txt >by-crate

cat >read.cs <<'CSHARP'
string line;
while ((line = Console.ReadLine()) != null) Console.WriteLine(new System.Data.SqlClient.SqlConnectionStringBuilder(line).Password);
CSHARP
sed -i "s|\$mono_libdir|$work/debian/usr/lib|" debian/etc/mono/config
export MONO_PATH=$work/debian/usr/lib/mono/4.5 MONO_CFG_DIR=$work/debian/etc
within debian bin/mono "$MONO_PATH/csharp.exe" -r:System.Data.dll read.cs <strings.txt >by-mono

paste -d '|' strings.txt by-crate by-mono | column -t -s '|' -N "string,connection-string 0.2.0,Mono" | tee seen
diff -b seen - <<'SEEN' || { echo "CHANGED: this is not what was seen before"; exit 1; }
string                 connection-string 0.2.0  Mono
password='it''s'       it''s                    it's
password="say ""so"""  say ""so""               say "so"
password=a{b}c         abc                      a{b}c
password=a=b           (refused)                a=b
password="it's"        it's                     it's
password='a{b}=c'      a{b}=c                   a{b}=c
SEEN
