# Servers on loopback, for the scripts beside this file, which set bin, out, port, server_cpus, keys and value_bytes. They are ended,
# and their data removed, when the script ends.
for tool in kvnode kvbench; do
    [ -x "$bin/$tool" ] || { echo "$bin/$tool is not there: cargo build --release -p kvnode -p kvbench" >&2; exit 2; }
done
mkdir -p "$out"
dir=$(mktemp -d "$out/data-XXXXXX")
pids=()
# Ends what was started, and nothing else.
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

# What begins a command at priority `nice`, if that is set. Where the kernel shares time between sessions, only the session's counts.
ranked=()
if [ "${nice:-0}" != 0 ]; then
    [ "$(id -u)" = 0 ] || { echo "--nice needs root" >&2; exit 2; }
    ranked=(nice -n "$nice" sh -c '[ ! -e /proc/self/autogroup ] || echo "$0" >/proc/self/autogroup && exec "$@"' "$nice")
fi

# spawn NAME COMMAND..: a server, on its CPUs, and in a session of its own, as a daemon is: where the kernel shares time between sessions,
# all servers and the load would else weigh no more than any one of its threads.
spawn() {
    local log=$dir/$1.log
    shift
    setsid ${ranked[@]+"${ranked[@]}"} taskset -c "$server_cpus" "$@" >>"$log" 2>&1 </dev/null &
    pids+=($!)
}

answers() { (exec 3<>"/dev/tcp/127.0.0.1/$1") 2>/dev/null; }

# ready PORT: waits until a server listens there.
ready() {
    local tries=0
    until answers "$1"; do
        [ $((tries += 1)) -lt 200 ] || { echo "nothing listens on port $1 after 20 s:" >&2; tail -n 3 "$dir"/*.log >&2; return 1; }
        sleep 0.1
    done
}

# ringkv NODES: starts a cluster that keeps as many replicas as it has nodes, and all keys in memory, as the others do.
start_ringkv() {
    local i members=() mib=$((keys * (value_bytes + 80) / (1 << 19) + 64))
    printf '[memory]\nmemtable_mib = %d\ncache_mib = %d\n' "$mib" "$mib" >"$dir/data/kvnode.toml"
    for i in $(seq 1 "$1"); do members+=(--member "$i@127.0.0.1:$((port + 2 * i))/1"); done
    for i in $(seq 1 "$1"); do
        spawn "kvnode-$i" "$bin/kvnode" --node-id "$i" --data-dir "$dir/data/$i" --listen "127.0.0.1:$((port + 2 * i))" --stores 1 \
            --cores 1 --pin none --cluster 5a0c1d7e3b9f48268e11d2c4f6a7b809 "${members[@]}" --replicas "$1" --config "$dir/data/kvnode.toml"
    done
    for i in $(seq 1 "$1"); do ready $((port + 2 * i)); done
    target=(--seeds "127.0.0.1:$((port + 2))")
}

start_redis() {
    spawn redis redis-server --bind 127.0.0.1 --port $((port + 1)) --dir "$dir/data" --save '' --daemonize no "$@"
    ready $((port + 1))
    target=(--target "redis://127.0.0.1:$((port + 1))")
}

need_ports() {
    local i
    for i in $(seq "$port" $((port + 8))); do
        ! answers "$i" || { echo "port $i is taken: see --port" >&2; exit 2; }
    done
}
