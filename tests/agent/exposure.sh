# shellcheck shell=bash
# Functions for the cases in exposure.toml. The working directory is the root of a replayed laptop.
# Slot 0 of each volume has a passphrase, and slot 1 the key in ../root.key or ../home.key.
PATH=$PATH:/usr/sbin
ROOT=11111111-1111-4111-8111-111111111111
HOME_ID=22222222-2222-4222-8222-222222222222
CHEAP=(--pbkdf pbkdf2 --pbkdf-force-iterations 1000)
EFIVARS=sys/firmware/efi/efivars

format_volumes() {
    printf 'typed by the user' >passphrase
    for volume in root:$ROOT home:$HOME_ID; do
        name=${volume%:*}
        printf 'secret-of-%s' "$name" >"$name.key"
        truncate -s 4M "$name"
        cryptsetup luksFormat -q "${CHEAP[@]}" --luks2-keyslots-size 1m --uuid "${volume#*:}" "$name" passphrase
        cryptsetup luksAddKey -q "${CHEAP[@]}" --force-password -d passphrase "$name" "$name.key"
    done
}

install_system() {
    cp --sparse=always ../root dev/vda
    cp --sparse=always ../home dev/vdc
    mkdir -p boot/efi etc/cryptsetup-keys.d run var/lib/systemd var/lib/holdfast-agent/unlocks
    echo '#!/bin/sh' >init
    initrd cat
}

# Add a line to crypttab, with these last two fields.
root() { echo "root UUID=$ROOT $*" >>etc/crypttab; }
home() { echo "home UUID=$HOME_ID $*" >>etc/crypttab; }

# archive FILE...: prints a cpio archive.
archive() { printf '%s\n' "$@" | busybox cpio -o -H newc 2>/dev/null; }

# initrd COMPRESSOR FILE...: builds an initramfs that starts with an uncompressed archive, as an
# initramfs with microcode does.
initrd() {
    compressor=$1
    shift
    { archive init; archive init "$@" | $compressor; } >boot/initrd.img
}

# Moves the initramfs and this kernel command line into a unified kernel image.
uki() {
    printf '%s' "$1" >cmdline
    objcopy -O pei-x86-64 -j .text /bin/true stub
    objcopy --add-section .cmdline=cmdline --change-section-vma .cmdline=0x100000 \
        --add-section .initrd=boot/initrd.img --change-section-vma .initrd=0x200000 \
        stub boot/efi/linux.efi
    rm boot/initrd.img
}

# add_key DEVICE VOLUME FILE: adds the key in FILE to the first free slot.
add_key() { cryptsetup luksAddKey -q "${CHEAP[@]}" --force-password -d "../$2.key" "dev/$1" "$3"; }

# token DEVICE TYPE FIELDS: binds a token to slot 1.
token() {
    echo "{\"type\":\"$2\",\"keyslots\":[\"1\"],$3}" |
        cryptsetup token import --disable-external-tokens --json-file - "dev/$1"
}

# pin NAME FIELDS: prints the encoded JWE header of a Clevis pin that cannot be bound here.
pin() { printf '{"clevis":{"pin":"%s","%s":{%s}}}' "$1" "$1" "$2" | jose b64 enc -I-; }
sss() { pin sss "\"t\":$1,\"jwe\":[\"$2..iv.data.tag\",\"$3..iv.data.tag\"]"; }
clevis_token() { token vda clevis "\"jwe\":{\"protected\":\"$1\"}"; }
tang() { pin tang '"url":"http://tang.example"'; }
bind() { clevis luks bind -y -k ../passphrase -d dev/vda "$@"; }

# tpm SECURE_BOOT: gives the laptop a TPM, with Secure Boot on (1) or off (0).
tpm() {
    mkdir -p sys/class/tpm/tpm0 $EFIVARS
    printf '\6\0\0\0%b' "\\0$1" >$EFIVARS/SecureBoot-8be4df61-93ca-11d2-aa0d-00e098032b8c
}

# credential KEY_SOURCE: stores an admin key of /home, as the agent does.
credential() {
    id=33333333-3333-4333-8333-333333333333
    token vdc holdfast-admin "\"holdfast\":{\"format\":1,\"key_id\":\"$id\",\"version\":0}"
    echo "{\"key\":\"$id\",\"sealed_with\":\"$1\"}" >var/lib/holdfast-agent/unlocks/$HOME_ID.admin
    echo host >var/lib/systemd/credential.secret
}

mount_vdd() { mkdir -p ".$1"; echo "5 1 254:48 / $1 rw - ext4 /dev/vdd rw" >>proc/self/mountinfo; }
encrypt_boot() { sed -i '/ \/boot /d' proc/self/mountinfo; }

# Gives slot 1 of / the null cipher in both copies of the header, which cryptsetup refuses to do.
null_cipher_slot() {
    perl -MDigest::SHA=sha256 -e 'open F, "+<", "dev/vda" or die; for $at (0, 16384) {
        seek F, $at, 0; read F, $copy, 16384;
        $copy =~ s/("1":\{"type":"luks2".*?"encryption":")aes-xts-plain64/$1cipher_null-ecb/s or die;
        substr($copy, 448, 64) = "\0" x 64; substr($copy, 448, 32) = sha256($copy);
        seek F, $at, 0; print F $copy }'
}

# Creates a cryptsetup that logs the niceness of each key test. If the file `hang` exists, tests of
# slot 0 of / hang, and if `short` exists, all tests lack memory.
count_tests() {
    cat >counting-cryptsetup <<SCRIPT
#!/bin/sh
case "\$*" in *--test-passphrase*) nice >>$PWD/tests; [ -e $PWD/short ] && exit 3 ;; esac
case "\$*" in *"--key-slot 0 "*vda) [ -e $PWD/hang ] && exec tail -f /dev/null ;; esac
exec cryptsetup "\$@"
SCRIPT
    chmod +x counting-cryptsetup
}
