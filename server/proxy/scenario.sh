#!/usr/bin/env bash
# Demonstrates failover in ring mode: only the keys of a failed Redis server move.
#
# Starts 3 Redis servers (A, B, C) and a kvproxy on loopback. Writes 100 keys through the proxy 3 times: with all
# servers up, after killing A, and after restarting A. Each round prints the number of keys that each server received.
#
# Requires redis-server, redis-cli and a kvproxy binary ($KVPROXY, by default target/release/kvproxy).
# Exits with 1 if a key moved that should not have, and with 2 if the setup fails.
set -euo pipefail
cd "$(dirname "$0")/../.."
proxy=${KVPROXY:-target/release/kvproxy}
[ -x "$proxy" ] || { echo "$proxy not found; run: cargo build --release -p kvproxy" >&2; exit 2; }
command -v redis-server redis-cli >/dev/null || { echo "redis-server and redis-cli are required; run: apt-get install redis-server redis-tools" >&2; exit 2; }

names=(A B C)
ports=(27301 27302 27303)
proxy_port=27300
dir=$(mktemp -d)
declare -A pids
trap 'kill "${pids[@]}" 2>/dev/null || true; wait; rm -rf "$dir"' EXIT

# start NAME PORT COMMAND...: runs COMMAND in the background and waits until PORT replies to PING.
start() {
    local name=$1 port=$2; shift 2
    "$@" >>"$dir/log" 2>&1 </dev/null & pids[$name]=$!
    for _ in $(seq 100); do redis-cli -p "$port" ping >/dev/null 2>&1 && return; sleep 0.1; done
    cat "$dir/log"; exit 2
}
server() { start "${names[$1]}" "${ports[$1]}" redis-server --port "${ports[$1]}" --bind 127.0.0.1 --save "" --appendonly no --dir "$dir"; }

# round NAME: sets 100 keys to the value NAME through the proxy, then records which server has that value for each.
round() {
    local round=$1 key at
    : >"$dir/$round"
    for key in $(seq 0 99); do
        # Retry: a write can fail until the proxy detects that a server is down.
        until [ "$(redis-cli -p $proxy_port set "key:$key" "$round")" = OK ]; do sleep 0.05; done
    done
    for at in 0 1 2; do
        [ -n "${pids[${names[$at]}]:-}" ] || continue
        for key in $(seq 0 99); do
            [ "$(redis-cli -p "${ports[$at]}" get "key:$key")" = "$round" ] && echo "key:$key ${names[$at]}" >>"$dir/$round"
        done
    done
    sort -o "$dir/$round" "$dir/$round"
    printf '%-22s' "$round:"
    for at in 0 1 2; do printf '  %s: %3d keys' "${names[$at]}" "$(grep -c " ${names[$at]}$" "$dir/$round" || true)"; done
    echo
}

for at in 0 1 2; do server $at; done
start proxy $proxy_port "$proxy" --redis "$(printf '127.0.0.1:%s,' "${ports[@]}" | sed 's/,$//')" --listen 127.0.0.1:$proxy_port
round all-up
kill -9 "${pids[A]}"; wait "${pids[A]}" 2>/dev/null || true; unset 'pids[A]'
round A-dead
server 0
until redis-cli -p $proxy_port info | grep -q "127.0.0.1:${ports[0]}=up"; do sleep 0.1; done
round A-back

moved=$(join "$dir/all-up" "$dir/A-dead" | awk '$2 != "A" && $2 != $3' | wc -l)
misplaced=$(join "$dir/all-up" "$dir/A-back" | awk '$2 != $3' | wc -l)
echo "keys of B and C that moved while A was down: $moved; keys not on their original server afterwards: $misplaced"
[ "$moved" = 0 ] && [ "$misplaced" = 0 ]
