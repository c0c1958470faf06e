# Helpers that start servers on loopback. The scripts in this directory source this file after they set bin, out, port,
# server_cpus, keys and value_bytes. When the script exits, the servers are stopped and their data is removed.
for tool in kvnode kvctl kvbench; do
    [ -x "$bin/$tool" ] || { echo "$bin/$tool not found; run: cargo build --profile dist -p kvnode -p kvctl -p kvbench" >&2; exit 2; }
done
mkdir -p "$out"
dir=$(mktemp -d "$out/data-XXXXXX")
pids=()
# Stops the servers that this script started: SIGTERM first, then SIGKILL after 10 s.
stop() {
    local pid waited
    for pid in ${pids[@]+"${pids[@]}"}; do
        kill -TERM "$pid" 2>/dev/null || continue
        for ((waited = 0; waited < 100; waited++)); do
            kill -0 "$pid" 2>/dev/null || break
            sleep 0.1
        done
        kill -KILL "$pid" 2>/dev/null || true
    done
    pids=()
}
trap 'exit 143' TERM INT HUP
trap 'stop; rm -rf "$dir"' EXIT

# spawn NAME COMMAND..: starts a server on server_cpus, in its own session like a daemon. With autogroup scheduling, the
# servers and the load generator would otherwise share the CPU weight of a single session.
spawn() {
    local log=$dir/$1.log
    shift
    setsid taskset -c "$server_cpus" "$@" >>"$log" 2>&1 </dev/null &
    pids+=($!)
}

is_listening() { (exec 3<>"/dev/tcp/127.0.0.1/$1") 2>/dev/null; }

# wait_for_port PORT: waits up to 20 s for a server to listen on PORT.
wait_for_port() {
    local tries=0
    until is_listening "$1"; do
        [ $((tries += 1)) -lt 200 ] || { echo "no server is listening on port $1 after 20 s:" >&2; tail -n 3 "$dir"/*.log >&2; return 1; }
        sleep 0.1
    done
}

# start_ringkv NODES: starts a cluster with one replica per node. The memtable budget is large enough for all keys,
# so that no flush disturbs a measurement.
start_ringkv() {
    local i mib=$((keys * (value_bytes + 80) / (1 << 19) + 64))
    printf '[store]\nmemtable_mib = %d\n' "$mib" >"$dir/data/kvnode.toml"
    for i in $(seq 1 "$1"); do start_ringkv_node "$i" "$1"; done
    for i in $(seq 1 "$1"); do wait_for_port $((port + i)); done
    target=(--seeds "127.0.0.1:$((port + 1))")
    "$bin/kvctl" cluster init "${target[@]}" --nodes "$1" --replicas "$1" >>"$dir/kvctl.log"
}

# start_ringkv_node NUMBER NODES: starts or restarts one node of that cluster.
start_ringkv_node() {
    spawn "kvnode-$1" "$bin/kvnode" --data-dir "$dir/data/$1" --listen "127.0.0.1:$((port + $1))" --stores 1 --cores 1 \
        --pin none --seeds "$(seq -f 127.0.0.1:%g -s , $((port + 1)) $((port + $2)))" --config "$dir/data/kvnode.toml"
}

require_free_ports() {
    local i
    for i in $(seq "$port" $((port + 8))); do
        ! is_listening "$i" || { echo "port $i is in use; choose another range with --port" >&2; exit 2; }
    done
}
