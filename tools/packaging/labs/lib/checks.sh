# Assertions and waits.

fail() {
    echo "FAILED: $*" >&2
    exit 1
}

skip() {
    echo "skipped: $*" >&2
    exit 3
}

# needs PROGRAM..: skips the lab if a program is missing.
needs() {
    local program
    for program; do
        command -v "$program" >/dev/null || skip "$program is missing; \`.ci/long $name\` installs it"
    done
}

# eventually WHAT COMMAND..: repeats a command until it succeeds. The limit, $patience_s or else 3 minutes, only
# catches hangs.
eventually() {
    local deadline=$((SECONDS + ${patience_s:-180})) output
    until output=$("${@:2}" 2>&1); do
        [ "$SECONDS" -lt "$deadline" ] || fail "timed out waiting until $1; the last output was: $output"
        sleep 1
    done
}

# prints PATTERN COMMAND..: succeeds if a line of the command's output matches, whatever the command's exit code.
prints() {
    local output
    output=$("${@:2}" 2>&1) || true
    grep -E -- "$1" <<<"$output" && return
    echo "no line matches '$1' in the output of ${*:2}:"$'\n'"$output" >&2
    return 1
}

# never_prints PATTERN COMMAND..: the opposite of `prints`, for a command that has some output.
never_prints() {
    local output
    output=$("${@:2}" 2>&1) || true
    [ -n "$output" ] || fail "${*:2} has no output"
    ! grep -E -- "$1" <<<"$output" || fail "${*:2} prints '$1'"
}

# fails COMMAND..: succeeds if the command does not. `set -e` would ignore a command after `!`.
fails() {
    ! "$@" || fail "this should have failed: $*"
}

# meets CONDITION COMMAND..: succeeds if the JSON that a command prints meets a condition of jq.
meets() {
    local output
    output=$("${@:2}") || true
    [ -n "$output" ] && jq --exit-status "$1" <<<"$output" >/dev/null && return
    echo "the output of ${*:2} does not meet '$1': $output" >&2
    return 1
}

# restarts COUNT COMMAND..: runs a command, which must restart exactly so many nodes. A lab defines `instances`, which
# prints a line for each node that changes with each of its starts.
restarts() {
    local before restarted
    before=$(instances)
    "${@:2}"
    restarted=$(instances | grep -cvxF "$before") || true
    [ "$restarted" = "$1" ] || fail "$restarted nodes have restarted instead of $1"
}
