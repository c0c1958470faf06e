# The loads of a round, and the checks of their results. Sourced by `run`.
#
# - `base`: 4 MiB that are written before the faults and read after them. They give the moves data to copy.
# - `hot`: concurrent puts, gets and deletes of 24 keys. They expose stale reads and repeated writes.
# - `cold`: writes to many keys. Few are overwritten, so a lost write is still missing in the final reads.
# - `cas`: gets and compare-and-sets of 2 keys, by version and by value. They expose lost updates and false mismatches.
# - `counter`: increments of 2 keys. They expose lost and repeated commands.
# - `lock`: holders of 2 locks, who write under them. They expose a second holder, a falling token and a late write.
#
# The `cold`, `cas` and `counter` loads each have a watcher, whose events are part of the history. They use a keyspace
# of their own, so that the change logs do not keep the large values of the other loads.

# bench NAME ARGUMENT..: runs kvbench in the client's namespace, on the keys of one load. It connects to the
# cluster, or to `bench_target` if that is set.
bench() {
    local name=$1; shift
    local target=(--url "ringkv://$(seeds)/default")
    [ -z "${bench_target:-}" ] || target=(--target "$bench_target")
    in_net client timeout --kill-after=5 $((seconds + 600)) "$load_bin/kvbench" "$@" "${target[@]}" \
        --prefix "${key_prefix:-}$name" --seed "$round_seed" --probe-dir "$dir" --json "$dir/$name.json" \
        >"$dir/$name.log" 2>&1 3>&-
}

# base_load load|verify: writes or reads all base keys. Fails if a key is missing or wrong, or if a call fails.
base_load() { bench base "$1" --keys 1024 --value-bytes 4096 --batch 8 --tasks 4; }

# recorded_load NAME ARGUMENT..: records a history until the file `stop` exists. Exit code 1 of kvbench means that some
# calls failed, which is expected.
recorded_load() {
    bench "$@" --seconds $((seconds + 500)) --stop-file "$dir/stop" --timeout-ms 2000 --history "$dir/$1.jsonl" ||
        [ $? = 1 ] || record "finding: kvbench failed: $(tail -n 1 "$dir/$1.log")"
}

# The think time keeps the history small enough for lincheck to decide.
hot_load() {
    recorded_load hot mixed verify verify --keys 24 --clients 4 --tasks 16 --think-time-ms 4 \
        --reads-percent 50 --deletes-percent 12 --value-bytes 4000
}

# shellcheck disable=SC2086
watched_load() { recorded_load "$@" --keyspace watched ${watch_flag---watch}; }
cold_load() { watched_load cold mixed verify --keys 4096 --rate 110 --tasks 32 --reads-percent 0 --deletes-percent 10; }
cas_load() { watched_load cas ycsb-f verify --keys 2 --distribution uniform --clients 2 --tasks 6 --think-time-ms 30; }
counter_load() { watched_load counter increment verify --keys 2 --clients 2 --tasks 6 --think-time-ms 50; }
lock_load() { recorded_load lock lock --keys 2 --clients 2 --tasks 4 --think-time-ms 50; }

# Starts the recorded loads in the background. `stop_loads` ends them, and waits for their final reads and events.
start_loads() {
    local name
    load_pids=()
    for name in "${recorded_loads[@]}" audit ${transactions:+bank}; do "${name}_load" & load_pids+=($!); done
}
stop_loads() { : >"$dir/stop"; wait "${load_pids[@]}"; rm "$dir/stop"; }

check_histories() {
    local name pids=()
    for name in "${recorded_loads[@]}"; do check_history "$name" & pids+=($!); done
    for name in "${pids[@]}"; do wait "$name" || record "finding: the check of a history failed to run"; done
}

# acknowledged_writes NAME MS: prints the number of acknowledged writes that began at least MS into a history.
acknowledged_writes() {
    jq -n --argjson from_ms "$2" '[inputs | select(.outcome == "ok" and .call >= $from_ms * 1e6)
        | select(any((.steps // [.])[].op; IN("get", "event", "read") | not))] | length' "$dir/$1.jsonl"
}

# check_history NAME: checks kvbench's report for errors, and the history with lincheck.
check_history() {
    local report=$dir/$1.json failed_reads verdict=0 writes_min=20
    [[ $1 != hot && $1 != cold ]] || writes_min=100
    [ -s "$report" ] || { record "finding: the $1 load wrote no report"; return 0; }
    failed_reads=$(jq '[.phases[] | select(.phase == "verify")][-1].errors
        | .not_applied + .applied + .unknown + .unanswered + 0' "$report")
    [ "$failed_reads" = 0 ] || record "finding: $failed_reads reads of $1 keys failed after all faults had healed"
    [ "$(jq '[.phases[].errors.wrong] | add' "$report")" = 0 ] || record "finding: a read returned another key's value"
    [ "$(jq '[.phases[].errors.lost_callers] | add' "$report")" = 0 ] || record "finding: the client panicked"
    [ "$(acknowledged_writes "$1" 0)" -ge "$writes_min" ] ||
        record "finding: fewer than $writes_min writes of $1 keys were acknowledged"
    # lincheck knows of a watcher only through its events.
    jq -e '.conditions.watch_resumptions == null or .history.events > 0' "$report" >/dev/null ||
        record "finding: the watcher of the $1 keys received no event"
    timeout 120 "$bin/lincheck" "$dir/$1.jsonl" >"$dir/$1.verdict" 2>&1 || verdict=$?
    case $verdict in
        0) ;;
        1) record "finding: lincheck rejects the history of the $1 keys:"$'\n'"$(head -n 40 "$dir/$1.verdict")" ;;
        *) record "finding: lincheck reached no verdict (exit code $verdict): $(tail -n 1 "$dir/$1.verdict")" ;;
    esac
}
