# Set-up and functions shared by the scripts of this folder.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
exec </dev/null
# A single build gains nothing from incremental compilation, which lengthens it.
export CARGO_TERM_COLOR=never CARGO_TERM_QUIET=false CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0}
PATH=$PATH:/usr/sbin:/sbin
out=$(mktemp -d)
# The tests and `skip` add a line to this file for each check that cannot run.
export RINGKV_SKIPPED=$out/skipped

as_root=()
[ "$(id -u)" = 0 ] || ! sudo -n true 2>/dev/null || as_root=(sudo -n)

# The unit tests reuse the build of `cargo test`. The slow and the long integration tests run or simulate whole clusters
# for long enough to repay a lightly optimized build.
unit_tests=(--workspace --lib --bins --examples)
integration_tests=(--profile sim-test --workspace --features s3 --test '*')
backup_unit_tests=(--profile sim-test -p kvctl -p ringkv-backup --features s3 --lib)

step_title='' step_start=0 step_times=() failed_checks=0
# The process groups of the scripts that run beside this one, by name.
declare -A background=()

# step TITLE: ends the current step, and starts the next one.
step() {
    end_step ok
    step_title=$* step_start=$SECONDS
    printf '\n== %s  (at %d s)\n' "$*" "$SECONDS"
}

# end_step RESULT: prints the duration of the current step, and keeps it for the table.
end_step() {
    [ -n "$step_title" ] || return 0
    local seconds=$((SECONDS - step_start))
    echo "-- took $seconds s"
    step_times+=("$(printf '%6d s  %-6s  %s' "$seconds" "$1" "$step_title")")
    step_title=
}

# check TITLE COMMAND..: runs a step whose failure does not end the script. The script must end with `end_checks`.
check() {
    step "$1"
    if "${@:2}"; then
        end_step ok
    else
        end_step FAILED
        failed_checks=$((failed_checks + 1))
    fi
}

# start_beside NAME COMMAND..: starts a script in the background, and keeps its output for `wait_for NAME`.
start_beside() {
    # Job control puts the script into a process group, which `finish` can stop.
    set -m
    "${@:2}" >"$out/$1.log" 2>&1 &
    background[$1]=$!
    set +m
}

# wait_for NAME: waits for a script of `start_beside`, prints its output, and returns its status.
wait_for() {
    local status=0
    wait "${background[$1]}" || status=$?
    unset "background[$1]"
    cat "$out/$1.log"
    return "$status"
}

# skip REASON: reports a check that cannot run. The script must end with `end_checks`.
skip() {
    echo "skipped: $*"
    echo "$*" >>"$RINGKV_SKIPPED"
}

# is_allowed_skip LINE: succeeds if the line contains one of the comma-separated texts in $ALLOW_SKIPS.
is_allowed_skip() {
    local text texts
    IFS=, read -ra texts <<<"${ALLOW_SKIPS:-}"
    for text in "${texts[@]}"; do
        [[ -z ${text// /} || $1 != *"$text"* ]] || return 0
    done
    return 1
}

has_only_allowed_skips() {
    local line status=0
    while read -r line; do
        if is_allowed_skip "$line"; then
            echo "allowed: $line"
        else
            echo "NOT ALLOWED: $line"
            status=1
        fi
    done < <(sort -u "$RINGKV_SKIPPED")
    [ "$status" = 0 ] || echo "provide what is missing, or name a part of each line, as in ALLOW_SKIPS='minio,needs root'"
    return "$status"
}

# end_checks: fails if a `check` has failed, or if anything was skipped without the caller's permission.
end_checks() {
    [ ! -s "$RINGKV_SKIPPED" ] || check "the skipped checks" has_only_allowed_skips
    [ "$failed_checks" = 0 ] || { echo "$failed_checks checks failed"; exit 1; }
    echo "all checks passed"
}

# finish: prints the durations of all steps when the script exits, also after a failure.
finish() {
    local status=$? result=ok group
    [ "$status" = 0 ] || result=FAILED
    for group in "${background[@]}"; do
        kill -- "-$group" 2>/dev/null || true
    done
    end_step "$result"
    printf '\n== steps of %s\n' "$0"
    printf '%s\n' "${step_times[@]}"
    printf '%6d s  %-6s  total\n' "$SECONDS" "$result"
    rm -rf "$out"
}
trap finish EXIT
# Without these traps, `finish` would see the status 0 after a signal.
trap 'exit 129' HUP
trap 'exit 130' INT
trap 'exit 143' TERM

# apt_install PACKAGE..: installs the Debian packages that are missing.
apt_install() {
    local package missing=() sudo=
    for package; do
        dpkg-query -W -f '${Status}' "$package" 2>/dev/null | grep -q 'ok installed' || missing+=("$package")
    done
    [ ${#missing[@]} -gt 0 ] || return 0
    step "installing ${missing[*]}"
    [ "$(id -u)" = 0 ] || sudo=sudo
    $sudo apt-get update -qq
    $sudo env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends \
        -o DPkg::Lock::Timeout=600 "${missing[@]}" >/dev/null
}

# run_installer COMMAND..: prints the command's output only if it fails. The time limit is only for a hang, because an
# installation beside a build takes many times as long as on an idle machine.
run_installer() {
    local output
    output=$(timeout --kill-after=10 900 "$@" 2>&1) && return
    echo "an installation has failed with status $?: $*"
    tail -n 20 <<<"$output"
    return 1
}

# install_peers FOLDER COMMAND..: runs a command that installs packages in $out/FOLDER, and then moves them to
# target/peers. An interrupted installation therefore leaves nothing behind.
install_peers() {
    local folder=$1
    shift
    mkdir -p target/peers
    run_installer "$@" || return
    rm -rf "target/peers/$folder"
    mv "$out/$folder" target/peers/
}

# use_test_programs: provides the servers and clients that some tests use. A test reports a missing one as a skip.
use_test_programs() {
    apt_install strace util-linux iproute2 redis-server redis-tools python3-redis python3-hiredis \
        python3-pip prometheus chromium libfaketime e2fsprogs xfsprogs btrfs-progs
    step "installing the clients and servers that the tests use"
    # The subshell waits only for its own jobs.
    (install_clients && wait) &
    local installation=$!
    use_conda minio minio-server || true
    wait "$installation"
}

# install_clients: installs the Node.js and Python packages of the tests in the background. The caller must `wait`.
install_clients() {
    [ -d target/peers/node_modules/rate-limiter-flexible ] || install_peers node_modules \
        npm install --no-audit --no-fund --ignore-scripts --prefix "$out" \
        ioredis@6 connect-redis@11 redis@6 express-session@1 rate-limiter-flexible@11 playwright-core@1 &
    [ -d target/peers/python/flask_limiter ] || install_peers python \
        /usr/bin/python3 -m pip install --only-binary :all: --no-compile --target "$out/python" \
        'django>=4.2,<6' 'flask-session>=0.8,<0.9' 'redis>=5,<9' 'django-redis>=6,<8' 'flask-limiter>=4,<5' &
}

# use_conda PROGRAM PACKAGE: puts a program that Debian lacks on the PATH, from conda-forge. Fails if it cannot.
use_conda() {
    PATH=$PATH:$PWD/target/peers/$1/bin
    ! command -v "$1" >/dev/null || return 0
    # micromamba refuses the folder that an interrupted installation has left.
    rm -rf "target/peers/$1"
    run_installer micromamba create -q -y -p "$PWD/target/peers/$1" -c conda-forge "$2"
}

# run_tests ARGUMENT..: runs `cargo test`, and prints the failures and the counts. Fails if no test ran, because a filter
# that matches nothing would otherwise pass unnoticed.
run_tests() {
    local status=0
    cargo test --locked --no-fail-fast "$@" 2>&1 | tee "$out/tests" |
        grep -vE '^( +Compiling|test .* \.\.\. (ok$|ignored)|running [0-9]+ tests?$|test result: ok\. 0 |$)' || status=$?
    awk -v least="${tests_min:-1}" '/^test result:/ { passed += $4; failed += $6 }
         END { printf "tests: %d passed, %d failed\n", passed, failed; exit (passed < least) }' "$out/tests" || return
    return "$status"
}

# list_ignored CARGO_ARGUMENT..: prints the name of each ignored test, and the reason in its attribute.
list_ignored() {
    local names
    names=$(cargo test -q --locked "$@" -- --list --ignored | sed -n 's/: test$//p') || return
    [ -n "$names" ] || return 0
    # A listing has no reasons. A run that selects only ignored tests prints them, and runs nothing.
    cargo test --locked "$@" -- --exact $names >"$out/reasons" 2>&1 || { cat "$out/reasons" >&2; return 1; }
    sed -nE 's/^test ([^ ]+) .*\.\.\. ignored,? ?/\1 /p' "$out/reasons"
}

# run_ignored SCRIPT CARGO_ARGUMENT..: runs the tests that have the attribute `#[ignore = "run by SCRIPT"]`.
run_ignored() {
    local script=$1 names
    shift
    names=$(list_ignored "$@" | sed -n "s| run by $script\$||p") || return
    [ -n "$names" ] || { echo "no test is marked to be run by $script"; return 1; }
    # A test that exits its process would hide the others.
    tests_min=$(wc -w <<<"$names") run_tests "$@" -- --ignored --exact $names
}

# may_skip WHAT COMMAND..: runs a test that exits with 3 if the machine does not allow WHAT. It may take
# $time_limit_s, or else 400 s. A test that leaves out only a part prints `(skipped: REASON)`.
may_skip() {
    local status=0
    timeout --kill-after=10 "${time_limit_s:-400}" "${@:2}" 2>&1 | tee "$out/output" || status=$?
    sed -n 's/.*(skipped: \(.*\))$/\1/p' "$out/output" >>"$RINGKV_SKIPPED"
    [ "$status" = 3 ] || return "$status"
    skip "this machine does not allow $1$(sed -nE 's/^(chaos: )?skipped:/:/p' "$out/output" | tail -n 1)"
}

# demo COMMAND..: runs a variant of `kvctl demo`, which fails if an acknowledged write is lost.
demo() {
    timeout --kill-after=10 180 "$@" 2>&1 | cat
}
