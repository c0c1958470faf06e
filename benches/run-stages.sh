#!/usr/bin/env bash
# Measures the "Time per stage" figures of docs/performance.md and prints them as Markdown tables. The baselines and the
# store's read path come from the micro-benchmarks, and the latency breakdown from kvbench against three nodes.
# Arguments are passed to run-peers.sh. Takes about 4 minutes. Needs jq.
#   cargo build --profile dist -p kvnode -p kvctl -p kvbench && benches/run-stages.sh
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
command -v jq >/dev/null || { echo "jq is not installed" >&2; exit 2; }
tmp=$(mktemp -d)
trap 'rm -rf "$tmp"' EXIT

"$root/benches/run-micro.sh" '^(baseline|store)/' 2>"$tmp/output.log" >"$tmp/micro" || { tail -n 5 "$tmp/output.log" >&2; exit 2; }
echo "| benchmark | median ns per iteration | ns per key |"
echo "|---|---|---|"
jq -r '"| \(.bench) | \(.median_ns | round) | \(.median_ns / .elements | round) |"' "$tmp/micro"

# The single caller gets fewer keys, to keep its load phase short. In both cases the data stays in memtables.
for setting in "1 20000" "512 200000"; do
    read -r tasks keys <<<"$setting"
    "$root/benches/run-peers.sh" --stores ringkv3 --rounds 1 --work get,put --batches 1 --tasks "$tasks" --keys "$keys" \
        --out "$tmp/$tasks" "$@" \
        >"$tmp/output.log" || { tail -n 5 "$tmp/output.log" >&2; exit 2; }
    printf '\ncallers: %s, keys: %s\n\n' "$tasks" "$keys"
    echo "| phase | keys/s | p50, us | client queue, us | network, us | store, us | fdatasync probe, us |"
    echo "|---|---|---|---|---|---|---|"
    jq -r '.phases[] | select(.phase != "load") | [.phase, .keys_per_s, .latency_us.p50, .breakdown_us.queued, .breakdown_us.way,
        .breakdown_us.store, .fdatasync_us.p50] | "| " + (map(if type == "number" then round else . end | tostring) | join(" | ")) + " |"' \
        "$tmp/$tasks"/ringkv3-1.json
done
