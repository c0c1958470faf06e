#!/usr/bin/env bash
# Runs the Criterion micro-benchmarks and prints one JSON line for each: its name, its median with the 95% confidence
# interval, the elements per iteration, the date, the git commit and the CPU model.
# Arguments, such as a name filter or --quick, are passed to Criterion. Needs jq.
#   benches/run-micro.sh session >>benches/micro.jsonl
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
cd "$root"
command -v jq >/dev/null || { echo "jq is not installed" >&2; exit 2; }
start_marker=$(mktemp)
trap 'rm -f "$start_marker"' EXIT
cargo bench --locked -p ringkv-benches -- --noplot "$@" >&2
commit=$(git rev-parse --short HEAD 2>/dev/null || echo unknown)
[ -z "$(git status --porcelain 2>/dev/null)" ] || commit=$commit+
cpu=$(sed -n 's/^model name[^:]*: //p' /proc/cpuinfo | head -n 1)
criterion_dir=${CARGO_TARGET_DIR:-$root/target}/criterion
# Report only the benchmarks that this invocation ran.
find "$criterion_dir" -path '*/new/estimates.json' -newer "$start_marker" | sort | while read -r estimates; do
    jq -c --slurpfile meta "$(dirname "$estimates")/benchmark.json" --arg commit "$commit" --arg cpu "$cpu" --arg date "$(date -u +%F)" '
        {bench: $meta[0].full_id, median_ns: .median.point_estimate, low_ns: .median.confidence_interval.lower_bound,
         high_ns: .median.confidence_interval.upper_bound, elements: ($meta[0].throughput.Elements // 1), $date, $commit, $cpu}' "$estimates"
done
