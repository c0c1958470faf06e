#!/usr/bin/env bash
# Measures anti-entropy on three nodes: one node is down while 1% of the keys of a last-writer-wins keyspace change.
# After its restart, no client reads. The script compares the bytes of all pulls until the replicas agree with the bytes
# of the changed keys and values. Needs jq.
#   cargo build --profile dist -p kvnode -p kvctl -p kvbench && benches/run-repair.sh [DIRECTORY OF THE BINARIES]
# The variables KEYS, VALUE_BYTES and PORT replace the defaults below.
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
bin=${1:-$root/target/dist} out=$root/target/bench port=${PORT:-7600} server_cpus=0-$(($(nproc) - 1))
keys=${KEYS:-1000000} value_bytes=${VALUE_BYTES:-100} key_bytes=16
[[ $keys =~ ^[1-9][0-9]{2,7}$ ]] || { echo "KEYS must be a number from 100 to 99,999,999" >&2; exit 2; }
changed=$((keys / 100))
source "$root/benches/servers.sh"
require_free_ports
mkdir "$dir/data"
start_ringkv 3
"$bin/kvctl" keyspace create repair --mode eventual --resolve lww --replicas 3 "${target[@]}" >>"$dir/kvctl.log"

# write_keys COUNT W: writes the first COUNT keys. Their hashes spread them over all shards and Merkle leaves.
write_keys() {
    "$bin/kvbench" load "${target[@]}" --keyspace repair --keys "$1" -w "$2" --value-bytes "$value_bytes" --batch 16 \
        --probe-dir "$dir" >"$dir/kvbench.log" 2>&1 || { cat "$dir/kvbench.log" >&2; return 1; }
}

now_ms() { echo $((${EPOCHREALTIME//[!0-9]/} / 1000)); }

# await_agreement FILE: waits until each shard has three equal roots, and every replica has pulled from both others
# since this call. Leaves the status in FILE.
await_agreement() {
    local since agreed
    since=$(now_ms)
    until [ "$(now_ms)" -gt $((since + 600000)) ]; do
        local age=$(($(now_ms) - since))
        "$bin/kvctl" status --json "${target[@]}" >"$1" 2>/dev/null || true
        agreed=$(jq --argjson age "$age" '[.stores[].eventual.replicas[]] | length > 0
            and all(.agreed_ms != null and .agreed_ms < $age)
            and (group_by(.shard) | all(length == 3 and (map(.root) | unique | length == 1)))' "$1")
        [ "$agreed" != true ] || return 0
        sleep 0.2
    done
    echo "the replicas have not agreed within 10 minutes" >&2
    return 1
}

write_keys "$keys" 3
await_agreement "$dir/loaded.json"
kill -TERM "${pids[2]}"
wait "${pids[2]}" || true
unset 'pids[2]'
write_keys "$changed" 2
"$bin/kvctl" status --json "${target[@]}" >"$dir/before.json" 2>/dev/null || true
restarted=$(now_ms)
start_ringkv_node 3 3
await_agreement "$dir/after.json"

# The counters of the restarted node, which has no report in before.json, begin at 0.
jq -r --slurpfile before "$dir/before.json" --argjson keys "$keys" --argjson changed "$changed" \
    --argjson bytes $((changed * (key_bytes + value_bytes))) --argjson ms $(($(now_ms) - restarted)) '
    def pulled: [.stores[] | select(.counters) | {(.store): .counters.pull_bytes_received}] | add;
    def line($name): "\($name): \(.) bytes, \(. / $bytes * 100 | round / 100) times the changed bytes";
    ($before[0] | pulled) as $old | (pulled | to_entries) as $new
    | "\($changed) of \($keys) keys changed: \($bytes) bytes in \([.stores[0].eventual.replicas[]] | length) shards",
      ([$new[] | select($old[.key] == null) | .value] | add | line("received by the restarted node")),
      ([$new[] | .value - ($old[.key] // 0)] | add | line("received by all three nodes")),
      "the replicas agreed \($ms) ms after the restart"' "$dir/after.json"
