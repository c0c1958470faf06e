#!/usr/bin/env bash
# Measures two ratios of operations per CPU second on three nodes: cached compare-and-set against put, and gets beside
# 100 scan pages per second against gets alone. The CPU time is that of the nodes and the load generators together. Each
# ratio is the median of 9 alternating pairs. Takes about 3 minutes. Needs jq.
#   cargo build --profile dist -p kvnode -p kvctl -p kvbench && benches/run-ratios.sh [DIRECTORY OF THE BINARIES]
# The variables PAIRS, RUN_SECONDS, KEYS, PAGE_ROWS and PORT replace the defaults below.
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
bin=${1:-$root/target/dist} out=$root/target/bench port=${PORT:-7600} server_cpus=0-$(($(nproc) - 1))
pairs=${PAIRS:-9} seconds=${RUN_SECONDS:-4} keys=${KEYS:-20000} page_rows=${PAGE_ROWS:-100} value_bytes=100
source "$root/benches/servers.sh"
require_free_ports
mkdir "$dir/data"
start_ringkv 3

# bench NAME ARGUMENT..: runs kvbench, and keeps its results under NAME.
bench() {
    "$bin/kvbench" "${target[@]}" --keys "$keys" --value-bytes "$value_bytes" --probe-dir "$dir" \
        --json "$dir/$1.json" "${@:2}" >"$dir/$1.log" 2>&1 || { cat "$dir/$1.log" >&2; return 1; }
}

# Sets `ticks` to the CPU time of the nodes plus that of this shell's finished children (proc_pid_stat(5)).
read_ticks() {
    local pid stat
    read -ra stat <"/proc/$$/stat"
    ticks=$((stat[15] + stat[16]))
    for pid in "${pids[@]}"; do
        read -ra stat <"/proc/$pid/stat"
        ticks=$((ticks + stat[13] + stat[14]))
    done
}

timed() { bench "$@" --warmup 0 --seconds "$seconds"; }
put() { timed run put --tasks 256; }
cas() { timed run cas --tasks 256 && cp "$dir/run.log" "$dir/cas.log"; }
get() { timed run get --tasks 256; }
get_beside_scans() {
    timed scans scan --batch "$page_rows" --rate $((100 * page_rows)) --tasks 16 &
    get
    wait $!
}

# measure LOAD: runs the function LOAD, and appends its calls per CPU second to the file of that name.
measure() {
    read_ticks
    local before=$ticks
    "$1"
    read_ticks
    jq ".phases[0].calls * $(getconf CLK_TCK) / $((ticks - before))" "$dir/run.json" >>"$dir/$1"
}

# ratio LOAD BASELINE: prints the medians of both loads, and the median and range of their ratios.
ratio() {
    local pair
    for pair in $(seq 1 "$pairs"); do
        if [ $((pair % 2)) = 1 ]; then measure "$1"; measure "$2"; else measure "$2"; measure "$1"; fi
    done
    jq -n -r --slurpfile a "$dir/$1" --slurpfile b "$dir/$2" --arg name "$1 / $2" '
        def median: sort | .[length / 2 | floor];
        [[$a, $b] | transpose[] | .[0] / .[1] * 100 | round / 100]
        | "\($name): \(median) (\(min) to \(max)); \($a | median | round) / \($b | median | round) per CPU second"'
}

bench load load --batch 16
ratio cas put
# A retry after a conflict adds to the cost of its call, so many conflicts lower the ratio.
grep conflicts "$dir/cas.log" || true
ratio get_beside_scans get
