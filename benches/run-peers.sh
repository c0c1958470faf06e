#!/usr/bin/env bash
# Runs the same kvbench workload against ringkv, Redis and etcd on loopback, in interleaved rounds, and prints the
# medians and their ratios. The script installs nothing and skips any store that is not installed.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(dirname "$here")

usage() {
    cat <<TEXT
usage: benches/run-peers.sh [options]
  --stores LIST      stores to measure; the first is compared with the others     [$stores]
                     ringkv (1 node), ringkv3 (3 nodes, 3 replicas), redis (no persistence), redis-fsync (fsync
                     before every reply, like ringkv and etcd), etcd (1 member), etcd3 (3 members)
  --rounds N         runs per store and batch size                                [$rounds]
  --seconds S        duration of each phase                                       [$seconds]
  --work LIST        phases to run after the load; see kvbench --help             [$work]
  --batches LIST     keys per call                                                [$batches]
  --tasks N          concurrent callers                                           [$tasks]
  --keys N           distinct keys                                                [$keys]
  --value-bytes N    value size                                                   [$value_bytes]
  --server-cpus LIST CPUs for all server processes                                [$server_cpus]
  --client-cpus LIST CPUs for kvbench, one thread on each                         [$client_cpus]
  --port N           first of 9 consecutive ports on 127.0.0.1                    [$port]
  --out DIR          directory for reports, one file per store and batch size     [target/peers/DATE]
  --bin DIR          directory that holds kvnode, kvctl and kvbench               [target/dist]
Build first: cargo build --profile dist -p kvnode -p kvctl -p kvbench --features kvbench/etcd
The etcd feature needs Debian's protobuf-compiler and libprotobuf-dev. Without the feature, etcd is skipped.
The other stores come from Debian's redis-server and etcd-server packages.
Exit code: 0 on success, 1 if calls failed, 2 if nothing could be measured.
TEXT
}

stores=ringkv,redis-fsync,etcd,redis rounds=3 seconds=5 work=put,get batches=1,64 tasks=64 keys=100000 value_bytes=100 port=17400
server_cpus=0 client_cpus=1 out='' bin=$root/target/dist
[ "$(nproc)" -gt 1 ] || client_cpus=0
while [ $# -gt 0 ]; do
    case $1 in
        --stores | --rounds | --seconds | --work | --batches | --tasks | --keys | --value-bytes | --server-cpus | --client-cpus | --port | --out | --bin)
            [ $# -gt 1 ] || { echo "$1 requires a value" >&2; exit 2; }
            name=${1#--}
            printf -v "${name//-/_}" %s "$2"
            shift 2
            ;;
        -h | --help) usage; exit 0 ;;
        *) echo "unknown option: $1" >&2; usage >&2; exit 2 ;;
    esac
done

out=${out:-$root/target/peers/$(date +%Y-%m-%dT%H%M%S)}
source "$here/servers.sh"

# start_etcd MEMBERS: starts an etcd cluster. kvbench calls the first member, which forwards to the leader as needed.
start_etcd() {
    local i client peer members=()
    for i in $(seq 1 "$1"); do members+=("member$i=http://127.0.0.1:$((port + 2 * i))"); done
    for i in $(seq 1 "$1"); do
        client=http://127.0.0.1:$((port + 2 * i - 1)) peer=http://127.0.0.1:$((port + 2 * i))
        spawn "etcd-$i" etcd --name "member$i" --data-dir "$dir/data/etcd-$i" --listen-client-urls "$client" \
            --advertise-client-urls "$client" --listen-peer-urls "$peer" --initial-advertise-peer-urls "$peer" \
            --initial-cluster "$(IFS=,; echo "${members[*]}")" --log-level error
    done
    for i in $(seq 1 "$1"); do wait_for_port $((port + 2 * i - 1)); done
    target=(--target "etcd://127.0.0.1:$((port + 1))")
}

start() {
    mkdir -p "$dir/data"
    case $1 in
        ringkv) start_ringkv 1 ;;
        ringkv3) start_ringkv 3 ;;
        redis) start_redis --appendonly no ;;
        redis-fsync) start_redis --appendonly yes --appendfsync always ;;
        etcd) start_etcd 1 ;;
        etcd3) start_etcd 3 ;;
    esac
}

# skip_reason STORE: prints why STORE cannot be measured, or nothing if it can.
skip_reason() {
    case $1 in
        ringkv | ringkv3) ;;
        redis | redis-fsync) command -v redis-server >/dev/null || echo "redis-server is not installed" ;;
        etcd | etcd3)
            command -v etcd >/dev/null || { echo "etcd is not installed"; return; }
            "$bin/kvbench" --target etcd://127.0.0.1:1 --timeout-ms 1 2>&1 | grep -o "this kvbench was built without etcd" || true
            ;;
        *) echo "unknown store" ;;
    esac
}

# measure STORE BATCH: starts an empty store, runs the load and the phases, and appends the report.
measure() {
    local store=$1 batch=$2 rc=0 phases
    IFS=, read -ra phases <<<"$work"
    require_free_ports
    start "$store"
    timeout --kill-after=5 $(((${seconds%.*} + 3) * ${#phases[@]} + 120)) taskset -c "$client_cpus" "$bin/kvbench" load "${phases[@]}" \
        "${target[@]}" --keys "$keys" --value-bytes "$value_bytes" --batch "$batch" --tasks "$tasks" --seconds "$seconds" \
        --pin "$client_cpus" --probe-dir "$dir" --json "$dir/run.json" --condition "store=$store" --condition "server_cpus=$server_cpus" \
        >"$dir/output.log" 2>&1 || rc=$?
    stop
    rm -rf "$dir/data"
    case $rc in
        0 | 1) tr -d '\n' <"$dir/run.json" >>"$out/$store-$batch.json" && echo >>"$out/$store-$batch.json" ;;
        *) tail -n 3 "$dir/output.log" >&2 ;;
    esac
    [ "$rc" = 0 ] || { echo "  $store, $batch keys per call: calls failed (exit code $rc)" >&2; failed=1; }
}

failed=0 available=()
for store in ${stores//,/ }; do
    reason=$(skip_reason "$store")
    if [ -n "$reason" ]; then echo "skipping $store: $reason"; else available+=("$store"); fi
done
[ ${#available[@]} -gt 0 ] || exit 2
for ((round = 1; round <= rounds; round++)); do
    for batch in ${batches//,/ }; do
        for store in "${available[@]}"; do
            echo "round $round of $rounds: $store, $batch keys per call"
            measure "$store" "$batch"
        done
    done
done
echo
echo "servers on CPUs $server_cpus, kvbench on CPUs $client_cpus; reports in $out"
first=${available[0]}
for batch in ${batches//,/ }; do
    for store in "${available[@]:1}"; do
        [ -s "$out/$first-$batch.json" ] && [ -s "$out/$store-$batch.json" ] || continue
        printf '\n%s keys per call: ' "$batch"
        # Print only the main rows. `kvbench --compare` on the same files shows the full table.
        "$bin/kvbench" --compare "$out/$store-$batch.json" --with "$out/$first-$batch.json" | grep -vE '^  differs: store|^ .* (p90|p99\.9+|max) +[0-9]'
    done
done
exit "$failed"
