# shellcheck shell=bash
# Output and assertions for the scripts that run in a guest. The caller defines `fail WORDS`.

# say WORDS: prints a line, prefixed with the seconds since boot.
say() { printf '[%4d s] %s\n' "$(cut -d. -f1 /proc/uptime)" "$*"; }

# wait_for SECONDS COMMAND: retries the command until it succeeds.
wait_for() {
    local until=$((SECONDS + $1)) said
    shift
    until said=$("$@" 2>&1); do
        [ "$SECONDS" -lt "$until" ] || fail "in vain waited for: $* ($said)"
        sleep 0.5
    done
}

# is WHAT EXPECTED FOUND
is() { if [ "$2" = "$3" ]; then say "$1: $3"; else fail "$1 should be '$2' and is '$3'"; fi; }

# refused WHAT COMMAND: the command has to fail.
refused() {
    local what="$1"
    shift
    ! "$@" 2>/dev/null || fail "$what was possible"
    say "refused: $what"
}
