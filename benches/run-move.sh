#!/usr/bin/env bash
# Measures replica moves on loopback: the effect of a joining fourth node on a mixed load at half of its peak rate, and
# the speed of an unthrottled move beside a plain TCP copy of the same files. Needs jq, tar and python3.
#   cargo build --profile dist -p kvnode -p kvctl -p kvbench && benches/run-move.sh [DIRECTORY OF THE BINARIES]
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
bin=${1:-$root/target/dist} out=$root/target/bench port=7600 server_cpus=0-$(($(nproc) - 1))
keys=${KEYS:-500000} value_bytes=1000
source "$root/benches/servers.sh"
require_free_ports
export RINGKV_SEEDS=127.0.0.1:$((port + 1))

start_node() {
    spawn "kvnode-$1" "$bin/kvnode" --name "db$1" --data-dir "$dir/$1" --listen "127.0.0.1:$((port + $1))" --stores 1 \
        --cores 1 --pin none --seeds "$RINGKV_SEEDS"
}

# join NUMBER: starts a node, and waits until it has received its replicas.
join() {
    start_node "$1"
    until grep -q "\"db$1\"" <<<"$("$bin/kvctl" node list --json --timeout-ms 300 2>/dev/null)"; do sleep 0.05; done
    "$bin/kvctl" moves --wait >/dev/null 2>&1
}

# bench NAME ARGUMENT..: runs kvbench, and keeps its results under NAME. Exit code 1 means that some calls failed.
bench() {
    "$bin/kvbench" --keys "$keys" --value-bytes "$value_bytes" --probe-dir "$dir" --json "$dir/$1.json" "${@:2}" \
        >>"$dir/kvbench.log" 2>&1 || [ $? = 1 ]
}

show() {
    jq -r --arg name "$1" '.phases[-1] | "\($name): \(.keys_per_s | round) keys/s, p50 \(.latency_us.p50 | round) us, " +
        "p99 \(.latency_us.p99 | round) us, errors \(.errors)"' "$dir/$1.json"
}

for node in 1 2 3; do start_node "$node"; done
"$bin/kvctl" cluster init --nodes 3 >/dev/null
bench load load --batch 16
bench peak mixed --tasks 256
rate=$(jq '.phases[-1].keys_per_s / 2 | round' "$dir/peak.json")
bench before mixed --rate "$rate"
bench during mixed --rate "$rate" --warmup 0 --seconds 600 --stop-file "$dir/stop" &
load=$!
join 4
touch "$dir/stop"
wait "$load"
for name in peak before during; do show "$name"; done

# The clock starts when the moves resume, so that the start of the process does not count.
"$bin/kvctl" moves pause >/dev/null
"$bin/kvctl" cluster settings --move-rate unlimited >/dev/null
start_node 5
until [ "$("$bin/kvctl" moves --json | jq '.pending | length')" -gt 0 ]; do sleep 0.2; done
started=$(date +%s.%N)
"$bin/kvctl" moves resume >/dev/null
until [ "$("$bin/kvctl" moves --json | jq .at_rest)" = true ]; do sleep 0.05; done
moved=$(date +%s.%N)
tables=$dir/5/store-0000/tables
bytes=$(du -sb "$tables" | cut -f1)

mkdir "$dir/copy"
python3 - "$tables" "$dir/copy" <<'PYTHON'
import os, socket, subprocess, sys
listener = socket.create_server(("127.0.0.1", 0))
with socket.create_connection(listener.getsockname()) as sender, listener.accept()[0] as receiver:
    unpack = subprocess.Popen(["tar", "-x", "-C", sys.argv[2]], stdin=receiver)
    subprocess.run(["tar", "-c", "-C", sys.argv[1], "."], stdout=sender, check=True)
    sender.shutdown(socket.SHUT_WR)
    unpack.wait()
for name in os.listdir(sys.argv[2]):
    os.fsync(os.open(os.path.join(sys.argv[2], name), os.O_RDONLY))
PYTHON
copied=$(date +%s.%N)
jq -nr "($bytes / 1e6) as \$mb | \"\(\$mb | round) MB: unthrottled move \(\$mb / ($moved - $started) | round) MB/s, \" +
    \"TCP copy with fsync \(\$mb / ($copied - $moved) | round) MB/s\""
