#!/usr/bin/env bash
# Measures the peak throughput of three nodes with 1 million keys, and the latency at a fraction of that peak. Each open
# loop runs right after the closed loops that measure its peak, because a shared machine's speed drifts within minutes.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(dirname "$here")

usage() {
    cat <<TEXT
usage: benches/run-targets.sh [options]
  --work LIST   workloads: reads (nodes on CPU 0, kvbench on CPU 1), writes (all on both CPUs),
                mix (10 minutes, last round only)                                   [$work]
  --store NAME  ringkv3, or redis: one server that fsyncs before every reply        [$store]
  --rounds N    runs of each measurement; the table shows medians                   [$rounds]
  --seconds S   duration of each run                                                [$seconds]
  --nice N      nice value of the servers and kvbench; other than 0 needs root      [$nice]
  --port N      first of 9 consecutive ports on 127.0.0.1                           [$port]
  --out DIR     directory for runs.jsonl, which has one line per run                [target/targets/DATE]
  --bin DIR     directory that holds kvnode, kvctl and kvbench                      [target/dist]
Needs 2 CPUs and jq. Build first: cargo build --profile dist -p kvnode -p kvctl -p kvbench
Exit code: 0 on success, 1 if calls failed, 2 if nothing could be measured.
TEXT
}

store=ringkv3 work=reads,writes,mix rounds=5 seconds=4 nice=0 port=17400 keys=1000000 value_bytes=100 peak=0
out=$root/target/targets/$(date +%Y-%m-%dT%H%M%S) bin=$root/target/dist
while [ $# -gt 0 ]; do
    case $1 in
        --store | --work | --rounds | --seconds | --nice | --port | --out | --bin) printf -v "${1#--}" %s "${2:?$1 requires a value}"; shift 2 ;;
        -h | --help) usage; exit 0 ;;
        *) echo "unknown option: $1" >&2; usage >&2; exit 2 ;;
    esac
done
[[ $work, =~ ^((reads|writes|mix),)+$ ]] || { echo "invalid --work: $work" >&2; usage >&2; exit 2; }
[[ $store =~ ^(ringkv3|redis)$ ]] || { echo "invalid --store: $store" >&2; usage >&2; exit 2; }
[[ $nice =~ ^-?1?[0-9]$ ]] || { echo "invalid --nice: $nice" >&2; usage >&2; exit 2; }
command -v jq >/dev/null || { echo "jq is not installed" >&2; exit 2; }
source "$here/servers.sh"

bench() {
    "${kvbench[@]}" "${target[@]}" --keys "$keys" --probe-dir "$dir" --json "$dir/run.json" "$@" >"$dir/output.log" 2>&1 ||
        { local rc=$?; cat "$dir/output.log" >&2; exit "$rc"; }
}

# start_cluster CPUS KVBENCH..: starts a new cluster on CPUS and loads all keys. KVBENCH.. is the kvbench command line.
start_cluster() {
    stop
    require_free_ports
    server_cpus=$1 kvbench=(${nice_prefix[@]+setsid --wait "${nice_prefix[@]}"} "${@:2}")
    rm -rf "$dir/data" && mkdir "$dir/data"
    case $store in
        ringkv3) start_ringkv 3 ;;
        # AOF rewriting is disabled, so that Redis does not fork during a run.
        redis) start_redis --appendonly yes --appendfsync always --auto-aof-rewrite-percentage 0 ;;
    esac
    bench load --batch 64
}

# Prints the resident memory of each server, in MiB, as a JSON array.
rss_mib() {
    local pid
    for pid in "${pids[@]}"; do awk '/^VmRSS/ { print int($2 / 1024) }' "/proc/$pid/status"; done | jq -cs .
}

# run NAME ARGUMENTS..: runs kvbench once and appends the result. `peak` tracks the highest rate since its last reset.
run() {
    local before
    before=$(rss_mib)
    bench --seconds "$seconds" --warmup 0.5 "${@:2}"
    jq -c --arg store "$store" --argjson nice "$nice" --arg name "$1" --arg command "kvbench ${*:2}" \
        --argjson before "$before" --argjson after "$(rss_mib)" \
        '.phases[0] | ([.per_second[:-1][].keys_per_s] | min) as $slowest
        | {$store, $nice, $name, $command, keys_per_s, least_second: $slowest, latency_us, unstalled_us, hiccup_us, stalled_percent, fdatasync_us,
            rss_mib: {$before, $after}}' \
        "$dir/run.json" >>"$out/runs.jsonl"
    peak=$(jq "[$peak, .phases[0].keys_per_s] | max | round" "$dir/run.json")
}

reads() {
    start_cluster 0 taskset -c 1 "$bin/kvbench" --pin 1
    peak=0
    run "get, 1 caller" get --tasks 1
    [ "$store" = redis ] || run "get, 512 callers, read index" get --tasks 512 --read-level read-index
    run "get, 512 callers" get --tasks 512
    run "get, open at 50%" get --rate $((peak / 2))
    peak=0
    for tasks in 24 50; do run "get_many(64), $tasks callers" get --batch 64 --tasks "$tasks"; done
    run "get_many(64), open at 50%" get --batch 64 --rate $((peak / 2))
    # A lagging open loop has 1,024 calls in flight, so this is the rate at which it catches up.
    run "get_many(64), 1024 callers" get --batch 64 --tasks 1024
}

writes() {
    start_cluster 0,1 taskset -c 0,1 "$bin/kvbench"
    # A new WAL writes each segment twice, first with zeros. Once the WAL reaches full size, it recycles segments.
    run "put, 2048 callers, young log" put --tasks 2048
    seconds=120 run "put_many(64), 64 callers, young log" put --batch 64 --ops 6000000
    peak=0
    run "put, open at 100 K/s" put --rate 100k --tasks 4096
    for tasks in 1024 1280 1536 2048 4096; do run "put, $tasks callers" put --tasks "$tasks"; done
    run "put, open at 80%" put --rate $((peak * 8 / 10)) --tasks 4096
}

mix() {
    [ "$round" = "$rounds" ] || return 0
    start_cluster 0 taskset -c 1 "$bin/kvbench" --pin 1
    # During the first minutes, the keys move from memtables to SSTables, and the block cache and the WAL fill up.
    for age in ", young store" ""; do
        peak=0
        seconds=20 run "mixed, 512 callers$age" mixed --tasks 512
        seconds=300 run "mixed, open at 70%$age" mixed --rate $((peak * 7 / 10))
    done
}

for ((round = 1; round <= rounds; round++)); do
    echo "round $round of $rounds" >&2
    for workload in ${work//,/ }; do "$workload"; done
done
echo "| medians | K keys/s | slowest second | p50, us | p99 | p99.9 | p99 minus host stalls | hiccups, p99 | fdatasync, p50 | max RSS before, MiB | after |"
echo "|---|---|---|---|---|---|---|---|---|---|---|"
jq -rs 'def median(f): map(f | values) | sort | .[length / 2 | floor] | if . then round else "" end;
    group_by(.name)[] | [.[0].name, median(.keys_per_s / 1000), median(.least_second | values / 1000), median(.latency_us.p50), median(.latency_us.p99),
        median(.latency_us.p999), median(.unstalled_us.p99), median(.hiccup_us.p99), median(.fdatasync_us.p50), median(.rss_mib.before | max),
        median(.rss_mib.after | max)]
    | "| " + (map(tostring) | join(" | ")) + " |"' "$out/runs.jsonl"
