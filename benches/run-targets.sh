#!/usr/bin/env bash
# Peaks, and latencies at a part of them, of three nodes with a million keys. Each open loop follows the closed ones that tell its peak: a
# shared machine changes its speed from minute to minute.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(dirname "$here")

usage() {
    cat <<TEXT
usage: benches/run-targets.sh [options]
  --work LIST   reads (nodes on CPU 0, kvbench on CPU 1), writes (all on both), mix (ten minutes, once)    [$work]
  --store NAME  ringkv3, or redis: one server in their place, which flushes each write before its answer   [$store]
  --rounds N    how often each is measured; medians are told                                               [$rounds]
  --seconds S   how long each run takes                                                                    [$seconds]
  --nice N      of servers and kvbench; below 0 (as root) they come before the machine's other threads     [$nice]
  --port N      the first of about ten ports on 127.0.0.1                                                  [$port]
  --out DIR     where runs.jsonl goes, a line for each run                                                 [target/targets/DATE]
  --bin DIR     where kvnode and kvbench are                                                               [target/release]
Needs two CPUs, jq, and: cargo build --release -p kvnode -p kvbench. Ends with 2 when nothing could be measured, 1 when calls failed.
TEXT
}

store=ringkv3 work=reads,writes,mix rounds=5 seconds=4 nice=0 port=17400 keys=1000000 value_bytes=100 peak=0
out=$root/target/targets/$(date +%Y-%m-%dT%H%M%S) bin=$root/target/release
while [ $# -gt 0 ]; do
    case $1 in
        --store | --work | --rounds | --seconds | --nice | --port | --out | --bin) printf -v "${1#--}" %s "${2:?$1 wants a value}"; shift 2 ;;
        -h | --help) usage; exit 0 ;;
        *) echo "what is $1?" >&2; usage >&2; exit 2 ;;
    esac
done
[[ $work, =~ ^((reads|writes|mix),)+$ ]] || { echo "what is --work $work?" >&2; usage >&2; exit 2; }
[[ $store =~ ^(ringkv3|redis)$ ]] || { echo "what is --store $store?" >&2; usage >&2; exit 2; }
[[ $nice =~ ^-?1?[0-9]$ ]] || { echo "what is --nice $nice?" >&2; usage >&2; exit 2; }
command -v jq >/dev/null || { echo "jq is not installed" >&2; exit 2; }
source "$here/servers.sh"

bench() {
    "${kvbench[@]}" "${target[@]}" --keys "$keys" --probe-dir "$dir" --json "$dir/run.json" "$@" >"$dir/said" 2>&1 ||
        { local rc=$?; cat "$dir/said" >&2; exit "$rc"; }
}

# cluster CPUS KVBENCH..: a fresh one with all keys, and how kvbench is to be started beside it.
cluster() {
    stop
    need_ports
    server_cpus=$1 kvbench=(${ranked[@]+setsid --wait "${ranked[@]}"} "${@:2}")
    rm -rf "$dir/data" && mkdir "$dir/data"
    case $store in
        ringkv3) start_ringkv 3 ;;
        # It is spared the rewriting of its log, for which it forks.
        redis) start_redis --appendonly yes --appendfsync always --auto-aof-rewrite-percentage 0 ;;
    esac
    bench load --batch 64
}

# What each node has in memory now, MiB, as a JSON array.
rss_mib() {
    local pid
    for pid in "${pids[@]}"; do awk '/^VmRSS/ { print int($2 / 1024) }' "/proc/$pid/status"; done | jq -cs .
}

# run NAME ARGUMENTS..: notes one run; `peak` is the highest rate since it was set to 0.
run() {
    local before
    before=$(rss_mib)
    bench --seconds "$seconds" --warmup 0.5 "${@:2}"
    jq -c --arg store "$store" --argjson nice "$nice" --arg name "$1" --arg command "kvbench ${*:2}" \
        --argjson before "$before" --argjson after "$(rss_mib)" \
        '.phases[0] | ([.per_second[:-1][].keys_per_s] | min) as $least
        | {$store, $nice, $name, $command, keys_per_s, least_second: $least, latency_us, unstalled_us, hiccup_us, stalled_percent, fdatasync_us,
            rss_mib: {$before, $after}}' \
        "$dir/run.json" >>"$out/runs.jsonl"
    peak=$(jq "[$peak, .phases[0].keys_per_s] | max | round" "$dir/run.json")
}

reads() {
    cluster 0 taskset -c 1 "$bin/kvbench" --pin 1
    peak=0
    run "get, 1 caller" get --tasks 1
    [ "$store" = redis ] || run "get, 512 callers, read index" get --tasks 512 --read-level readindex
    run "get, 512 callers" get --tasks 512
    run "get, open at 50%" get --rate $((peak / 2))
    peak=0
    for tasks in 24 50; do run "get_many(64), $tasks callers" get --batch 64 --tasks "$tasks"; done
    run "get_many(64), open at 50%" get --batch 64 --rate $((peak / 2))
    # As many as an open loop has under way when it is behind: it catches up at this rate.
    run "get_many(64), 1024 callers" get --batch 64 --tasks 1024
}

writes() {
    cluster 0,1 taskset -c 0,1 "$bin/kvbench"
    # Until a log has its length each segment is written twice, first with zeros; from then on they are used again.
    run "put, 2048 callers, young log" put --tasks 2048
    seconds=120 run "put_many(64), 64 callers, young log" put --batch 64 --ops 6000000
    peak=0
    run "put, open at 100 K/s" put --rate 100k --tasks 4096
    for tasks in 1024 1280 1536 2048 4096; do run "put, $tasks callers" put --tasks "$tasks"; done
    run "put, open at 80%" put --rate $((peak * 8 / 10)) --tasks 4096
}

mix() {
    [ "$round" = "$rounds" ] || return 0
    cluster 0 taskset -c 1 "$bin/kvbench" --pin 1
    # In the first minutes all keys move from memtables to tables, and the block cache and the log fill.
    for age in ", young store" ""; do
        peak=0
        seconds=20 run "mixed, 512 callers$age" mixed --tasks 512
        seconds=300 run "mixed, open at 70%$age" mixed --rate $((peak * 7 / 10))
    done
}

for ((round = 1; round <= rounds; round++)); do
    echo "round $round of $rounds" >&2
    for one in ${work//,/ }; do "$one"; done
done
echo "| medians | K keys/s | least second | p50, us | p99 | p99.9 | p99 less standstills | hiccups, p99 | a flush, p50 | largest RSS before, MiB | after |"
echo "|---|---|---|---|---|---|---|---|---|---|---|"
jq -rs 'def mid(f): map(f | values) | sort | .[length / 2 | floor] | if . then round else "" end;
    group_by(.name)[] | [.[0].name, mid(.keys_per_s / 1000), mid(.least_second | values / 1000), mid(.latency_us.p50), mid(.latency_us.p99),
        mid(.latency_us.p999), mid(.unstalled_us.p99), mid(.hiccup_us.p99), mid(.fdatasync_us.p50), mid(.rss_mib.before | max),
        mid(.rss_mib.after | max)]
    | "| " + (map(tostring) | join(" | ")) + " |"' "$out/runs.jsonl"
