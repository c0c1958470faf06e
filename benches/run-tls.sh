#!/usr/bin/env bash
# Compares the throughput of a three-node cluster on loopback with and without TLS.
#
# Usage: benches/run-tls.sh [KVBENCH ARGUMENT..]        default: load get put --seconds 10
#
# BIN is the folder of kvnode, kvctl and kvbench [default: target/release]. NODE_FLAGS has further flags of each node
# [default: --stores 1]. The two kinds of cluster take turns for ROUNDS rounds [default: 3], and the medians are
# compared. Exit code: 0 if TLS keeps at least 70% in each phase, 1 if not, 2 if a run fails. Requires jq.
set -Eeuo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
bin=${BIN:-$root/target/release} seeds=127.0.0.1:17401,127.0.0.1:17402,127.0.0.1:17403 pids=()
read -ra node_flags <<<"${NODE_FLAGS:---stores 1}"
[ $# -gt 0 ] || set -- load get put --seconds 10
unset RINGKV_CREDENTIAL RINGKV_CREDENTIAL_FILE RINGKV_JOIN_TOKEN
mkdir -p "$root/target"
dir=$(mktemp -d "$root/target/tls-bench.XXXXXX")

stop_nodes() {
    [ ${#pids[@]} = 0 ] || { kill "${pids[@]}"; wait "${pids[@]}"; } || true
    pids=()
}
trap 'stop_nodes; rm -rf "$dir"' EXIT
trap 'tail -n 5 "$dir"/*.log >&2; exit 2' ERR

# measure plain|tls ROUND ARGUMENT..: starts a new cluster, and writes kvbench's report to a file in $dir.
measure() {
    local node secure=() init=() connect=()
    if [ "$1" = tls ]; then
        secure=(--tls-dir "$dir/tls") init=(--credential-out "$dir/admin") connect=(--credential-file "$dir/admin")
    fi
    for node in 1 2 3; do
        "$bin/kvnode" --data-dir "$dir/data/$node" --listen "127.0.0.1:1740$node" --seeds "$seeds" --pin none \
            "${secure[@]}" "${node_flags[@]}" 2>"$dir/node$node.log" &
        pids+=($!)
    done
    "$bin/kvctl" cluster init --seeds "$seeds" --nodes 3 "${secure[@]}" "${init[@]}" >"$dir/init.log" 2>&1
    "$bin/kvbench" "${@:3}" --seeds "$seeds" "${connect[@]}" --json "$dir/$1-$2.json" >"$dir/kvbench.log" 2>&1
    stop_nodes
    rm -rf "$dir/data"
}

# medians plain|tls: prints the name and the median keys per second of each phase, as JSON.
medians() {
    jq -s 'map(.phases) | transpose | map({name: .[0].phase, rate: (map(.keys_per_s) | sort | .[length / 2 | floor])})' \
        "$dir/$1"-*.json
}

"$bin/kvctl" tls generate "$dir/tls" --credential-out "$dir/admin" >"$dir/init.log" 2>&1
for round in $(seq "${ROUNDS:-3}"); do
    echo "round $round" >&2
    measure plain "$round" "$@"
    measure tls "$round" "$@"
done
pairs=$({ medians plain; medians tls; } | jq -s transpose)
jq -r '.[] | "\(.[0].name): \(.[0].rate | round) keys/s in plaintext, \(.[1].rate | round) with TLS: "
    + "\(100 * .[1].rate / .[0].rate | round)%"' <<<"$pairs"
jq -e 'all(.[1].rate >= 0.7 * .[0].rate)' <<<"$pairs" >/dev/null || exit 1
