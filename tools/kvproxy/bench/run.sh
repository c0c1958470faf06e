#!/usr/bin/env bash
# Measures kvproxy's throughput and latency with redis-benchmark: 50 connections, 16-byte keys, 100-byte values.
# The proxy and the servers share one core, and redis-benchmark runs on another.
#
# Usage: tools/kvproxy/bench/run.sh ring|cluster [DEPTH ...]
#   ring      3 Redis servers behind the proxy, compared with the same load sent directly to one of them
#   cluster   3 ringkv nodes with 3 replicas; writes are durable on a majority
#   DEPTH     pipeline depths (default: 1 16 64)
#
# Environment:
#   SERVERS   core for the proxy and the servers (default: 0)
#   LOAD      core for redis-benchmark (default: 1)
#   REQUESTS  requests per measurement (default: 2000000); depth 1 uses 5% of this number
#
# Prints one JSON line per measurement, with operations per second and p50 and p99 latency in ms.
# Builds kvproxy, kvnode and kvctl with the dist profile. Requires redis-server, redis-cli and redis-benchmark.
set -euo pipefail
cd "$(dirname "$0")/../../.."
mode=${1:?usage: run.sh ring|cluster [DEPTH ...]}; shift
cargo build --profile dist -p kvproxy -p kvnode -p kvctl
depths=("${@:-1}"); [ $# -gt 0 ] || depths=(1 16 64)
pinned=(taskset -c "${SERVERS:-0}")
dir=$(mktemp -d)
pids=()
trap 'kill "${pids[@]}" 2>/dev/null || true; wait; rm -rf "$dir"' EXIT
start() { "${pinned[@]}" "$@" >>"$dir/log" 2>&1 </dev/null & pids+=($!); }
wait_ready() { for _ in $(seq 100); do redis-cli -p "$1" ping >/dev/null 2>&1 && return; sleep 0.1; done; cat "$dir/log"; exit 1; }

# measure NAME PORT DEPTH: runs the SET and GET benchmarks against PORT and prints a JSON line for each.
measure() {
    local n=${REQUESTS:-2000000}
    [ "$3" -gt 1 ] || n=$((n / 20))
    taskset -c "${LOAD:-1}" redis-benchmark -p "$2" -c 50 -P "$3" -n "$n" -r 1000000 -d 100 -t set,get --csv 2>/dev/null |
        awk -F'"' -v name="$1" -v depth="$3" '$2 == "SET" || $2 == "GET" {
            printf "{\"what\":\"%s\",\"op\":\"%s\",\"depth\":%d,\"per_s\":%d,\"p50_ms\":%s,\"p99_ms\":%s}\n", name, $2, depth, $4, $10, $14 }'
}

case $mode in
    ring)
        for port in 27101 27102 27103; do start redis-server --port $port --bind 127.0.0.1 --save "" --appendonly no; wait_ready $port; done
        start target/dist/kvproxy --redis 127.0.0.1:27101,127.0.0.1:27102,127.0.0.1:27103 --listen 127.0.0.1:27100
        wait_ready 27100
        for depth in "${depths[@]}"; do measure redis-directly 27101 "$depth"; measure kvproxy-ring 27100 "$depth"; done
        ;;
    cluster)
        seeds=127.0.0.1:27210,127.0.0.1:27220,127.0.0.1:27230
        for n in 1 2 3; do
            start target/dist/kvnode --data-dir "$dir/$n" --listen "127.0.0.1:$((27200 + n * 10))" --seeds "$seeds" \
                --stores 1 --cores 1 --pin none --spin-us 0
        done
        target/dist/kvctl cluster init --seeds 127.0.0.1:27210 --nodes 3 >>"$dir/log"
        start target/dist/kvproxy --seeds 127.0.0.1:27210 --listen 127.0.0.1:27200
        wait_ready 27200
        # Wait until every shard has a leader.
        until redis-cli -p 27200 mset $(seq 400) | grep -q OK; do sleep 0.2; done
        for depth in "${depths[@]}"; do measure kvproxy-cluster 27200 "$depth"; done
        ;;
esac
