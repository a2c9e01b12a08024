# shellcheck shell=bash
# Scenario helpers for a volume that is in use during encryption. Some files are never changed, and
# others are rewritten continuously. Every file can be verified by its checksum.

disk=/dev/vdc
files=/mnt/data/files

# Creates an ext4 file system with test files, leaving 32 MiB at the end of the disk for the header.
# The file system stays mounted.
fill() {
    mkdir -p /mnt/data
    mke2fs -q -t ext4 "$disk" "$(($(blockdev --getsize64 "$disk") / 1024 / 1024 - 32))M"
    mount "$disk" /mnt/data
    mkdir "$files"
    (cd "$files" && for n in $(seq 100 199); do head -c 500000 /dev/urandom >"$n"; done && sha256sum ./* >/var/lib/scenario/before)
}

# Rewrites forty files across the volume until it is stopped. Each file gets its final name, which
# contains its number and checksum, only after it has been synced.
write_on() {
    local n place name
    n=$(last_written)
    while [ ! -e /run/enough ]; do
        n=$((n + 1)) place=$((n % 40))
        head -c 300000 /dev/urandom >"$files/new"
        sync "$files/new"
        name="$place.$n.$(sha256sum <"$files/new" | cut -d ' ' -f 1)"
        mv "$files/new" "$files/$name"
        sync "$files"
        find "$files" -name "$place.*" ! -name "$name" -delete
        echo "$n" >/var/lib/scenario/written.new
        sync /var/lib/scenario/written.new
        mv /var/lib/scenario/written.new /var/lib/scenario/written
        sync /var/lib/scenario
    done
}

begin_writing() {
    rm -f /run/enough
    write_on &
    writer=$!
}

end_writing() {
    touch /run/enough
    wait "$writer"
}

nobody_encrypts() { ! pgrep --full 'cryptsetup reencrypt' >/dev/null; }

last_written() { cat /var/lib/scenario/written 2>/dev/null || echo 0; }
has_written() { [ "$(last_written)" -ge "$1" ]; }

# Checks that the writer is not blocked.
writes_go_on() {
    wait_for 120 has_written "$(($(last_written) + 3))"
    say "writes go on: $(last_written) files so far"
}

# Verifies every file that was reported as synced.
compare() {
    local file found=0
    echo 3 >/proc/sys/vm/drop_caches
    (cd "$files" && sha256sum --quiet --check /var/lib/scenario/before) || fail "files that nobody touched have changed"
    for file in "$files"/*.*; do
        [ "${file##*.}" = "$(sha256sum <"$file" | cut -d ' ' -f 1)" ] || fail "$file is not what was written"
        found=$((found + 1))
    done
    ls "$files"/*".$(last_written)."* >/dev/null || fail "the last file that was written is not there"
    say "compared: $(wc -l </var/lib/scenario/before) files from before, and $found that were written meanwhile"
}
