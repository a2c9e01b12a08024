# shellcheck shell=bash
# The scenario `custody` of systemd.sh: under the shipped unit, the root key moves from a file to a
# software TPM, and then to SoftHSM.
: "${repository:?systemd.sh sources this file}"
export HOLDFAST_CA_PASSPHRASE_FILE=/test/passphrase
(umask 077 && echo 'correct horse battery staple' >passphrase)
credential=/etc/credstore.encrypted/holdfast.root-key

new_tpm() { "$repository/tests/support/start-tpm" && export "$(cat /run/tpm.env)"; }
# expect CODE TEXT COMMAND...
expect() {
    local output code=0
    output=$("${@:3}" 2>&1) || code=$?
    [ "$code" = "$1" ] && [[ $output == *"$2"* ]] || { echo "$code: $output" && return 1; }
}
is_unsealed() { [[ $(curl --silent http://127.0.0.1:7403/metrics) == *$'\nholdfast_unsealed 1'* ]]; }
discloses() { wait_for is_unsealed && holdfast setup check >/dev/null 2>&1; }
is_sealed_because() { [[ $(curl --silent http://127.0.0.1:7403/readyz) == *"$1"* ]]; }
# The block of this language in the manual of PKCS #11 that contains the text.
block() { awk -v fence="\`\`\`$1" -v text="$2" '$1 == fence { open = 1; lines = ""; next }
    open && $1 == "```" { open = 0; if (index(lines, text)) printf "%s", lines } open { lines = lines $0 "\n" }' "$repository/docs/operate/root-key-pkcs11.md"; }

new_tpm
expect "$EXIT_OK" 'unencrypted in /etc/holdfast/root.key' holdfast setup server --host localhost --no-tpm
expect "$EXIT_PARTIAL" 'the root key is unencrypted on node 1' holdfast cluster status
expect "$EXIT_USAGE" 'not an offline copy' holdfast root-key protect --copy /etc/holdfast/root.key
expect "$EXIT_USAGE" 'not an offline copy' holdfast root-key protect --copy - </etc/holdfast/root.key
echo 'disk /media/safe ext4 defaults' >/etc/fstab
expect "$EXIT_USAGE" 'not an offline copy' holdfast root-key protect --copy /media/safe/root.key
echo 'stick /media/safe ext4 user,noauto' >/etc/fstab
holdfast root-key generate --out /media/safe/other.key >/dev/null
expect "$EXIT_FAILED" "not this cluster's current root key" holdfast root-key protect --copy /media/safe/other.key
[ ! -e $credential ]
rm /etc/fstab
cp /etc/holdfast/root.key /media/safe/

# A server that does not start with the credential gets its file back.
mkdir /etc/systemd/system/holdfast.service.d
printf '[Service]\nExecStartPre=+/usr/bin/test ! -e %s\n' $credential >/etc/systemd/system/holdfast.service.d/test.conf
systemctl daemon-reload
expect "$EXIT_FAILED" 'runs as before' holdfast root-key protect --copy /media/safe/root.key
[ ! -e $credential ]
cmp /etc/holdfast/root.key /media/safe/root.key
# An automatic restart must not begin by chance: without a resource manager, an interrupted start
# leaves objects that fill the TPM.
printf '[Service]\nRestartSec=1h\n' >/etc/systemd/system/holdfast.service.d/test.conf
systemctl daemon-reload

expect "$EXIT_OK" "encrypted with this host's TPM" holdfast root-key protect --copy /media/safe/root.key
discloses
expect "$EXIT_PARTIAL" 'node 1: systemd credential' holdfast cluster status
expect 1 '' grep -rF "$(cut -d: -f2 /media/safe/root.key)" /etc/holdfast /etc/credstore.encrypted /var/lib/holdfast
expect "$EXIT_OK" 'is valid' runuser -u holdfast -- holdfast server check-config --config /etc/holdfast/server.toml
expect "$EXIT_OK" $credential holdfast backup paths --config /etc/holdfast/server.toml

# A firmware update clears the TPM.
systemctl stop holdfast tpm
new_tpm
expect 1 '' systemctl start holdfast
wait_for has_logged 243/CREDENTIALS >/dev/null
expect "$EXIT_FAILED" 'not the one that was last verified' holdfast root-key protect --copy /media/safe/other.key
expect "$EXIT_OK" "encrypted with this host's TPM" holdfast root-key protect --copy /etc/holdfast/pki/encrypted-root.key
discloses
expect "$EXIT_OK" "encrypted with this host's TPM" holdfast root-key protect --copy - </media/safe/root.key
discloses

# After a rekey, the replicated check value decides which copy is the right one.
admin=/etc/holdfast/pki/administrator/operator-admin
holdfast root-key rekey --current-key-file /media/safe/root.key --key-file /media/safe/other.key \
    --addr localhost:7401 --cacert /etc/holdfast/node-ca.pem --cert $admin.pem --key $admin.key >/dev/null 2>&1
expect "$EXIT_FAILED" "not this cluster's current root key" holdfast root-key protect --copy /media/safe/root.key
mv /media/safe/{other,root}.key
expect "$EXIT_OK" "encrypted with this host's TPM" holdfast root-key protect --copy /media/safe/root.key
discloses

# Follows docs/operate/root-key-pkcs11.md.
usermod --append --groups softhsm holdfast
runuser -u holdfast -- softhsm2-util --init-token --free --label holdfast --pin 12345678 --so-pin 87654321 >/dev/null
echo 12345678 | bash -euc "$(block sh /dev/stdin)"
bash -euc "$(block sh --keypairgen | sed 's/--login/& --pin 12345678/')" >/dev/null
bash -euc "$(block sh 'root-key wrap')"
{ block toml auto_unseal_command && grep -v ^auto_unseal_key_file /etc/holdfast/server.toml; } >server.toml
cat server.toml >/etc/holdfast/server.toml
rm $credential
sed -i s/=1h/=1/ /etc/systemd/system/holdfast.service.d/test.conf
systemctl daemon-reload
systemctl restart holdfast
discloses
expect "$EXIT_PARTIAL" 'node 1: command' holdfast cluster status

# A refused PIN is not tried again after a restart by systemd: not even the right PIN is.
echo wrong-pin >/etc/holdfast/pkcs11.pin
systemctl restart holdfast
wait_for has_logged 'unseal.command_failed.*pin-refused\|pin-refused.*unseal.command_failed' >/dev/null
echo 12345678 >/etc/holdfast/pkcs11.pin
systemctl kill --signal=KILL holdfast
has_restarted() { [ "$(property NRestarts)" = 1 ]; }
wait_for has_restarted
wait_for is_sealed_because pin-refused
rm /var/lib/holdfast/root-key.wrapped.pin-refused
discloses
