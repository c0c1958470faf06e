# The three loads of a round, and the checks of their results. Sourced by `run`.
#
# - `base`: 4 MiB that are written before the faults and read after them. They give the moves data to copy.
# - `hot`: concurrent puts, gets and deletes of 24 keys. They expose stale reads and repeated writes.
# - `cold`: puts to many keys. Few are overwritten, so a lost write is still missing when all keys are read at the end.

# bench NAME ARGUMENT..: runs kvbench in the client's namespace, on the keys of one load.
bench() {
    local name=$1; shift
    in_net client timeout --kill-after=5 $((seconds + 600)) "$bin/kvbench" "$@" --seeds "$(seeds)" --prefix "$name" \
        --seed "$round_seed" --probe-dir "$dir" --json "$dir/$name.json" >"$dir/$name.log" 2>&1 3>&-
}

# base_load load|verify: writes or reads all base keys. Fails if a key is missing or wrong, or if a call fails.
base_load() { bench base "$1" --keys 1024 --value-bytes 4096 --batch 8 --tasks 4; }

# recorded_load NAME ARGUMENT..: records a history until the file `stop` exists. Exit code 1 of kvbench means that some
# calls failed, which is expected.
recorded_load() {
    bench "$@" --seconds $((seconds + 500)) --stop-file "$dir/stop" --timeout-ms 2000 --history "$dir/$1.jsonl" ||
        [ $? = 1 ] || record "finding: kvbench failed: $(tail -n 1 "$dir/$1.log")"
}

# hot_load [NAME]. The think time keeps the history small enough for lincheck to decide.
hot_load() {
    recorded_load "${1:-hot}" mixed verify verify --keys 24 --clients 4 --tasks 16 --think-time-ms 4 \
        --reads-percent 50 --deletes-percent 12 --value-bytes 4000
}
cold_load() { recorded_load cold put verify --keys 4096 --rate 100 --tasks 32; }

# check_history NAME: checks kvbench's report for errors, and the history for linearizability.
check_history() {
    local report=$dir/$1.json failed_reads verdict=0
    [ -s "$report" ] || { record "finding: the $1 load wrote no report"; return 0; }
    failed_reads=$(jq '.phases[-1].errors | .not_applied + .applied + .unknown + .unanswered' "$report")
    [ "$failed_reads" = 0 ] || record "finding: $failed_reads reads of $1 keys failed after all faults had healed"
    [ "$(jq '[.phases[].errors.wrong] | add' "$report")" = 0 ] || record "finding: a read returned another key's value"
    [ "$(jq '[.phases[].errors.lost_callers] | add' "$report")" = 0 ] || record "finding: the client panicked"
    [ "$(jq -n '[inputs | select(.op == "put" and .outcome == "ok")] | length' "$dir/$1.jsonl")" -ge 100 ] ||
        record "finding: fewer than 100 puts of $1 keys were acknowledged"
    timeout 120 "$bin/lincheck" "$dir/$1.jsonl" >"$dir/$1.verdict" 2>&1 || verdict=$?
    case $verdict in
        0) ;;
        1) record "finding: the history of the $1 keys is not linearizable:"$'\n'"$(head -n 40 "$dir/$1.verdict")" ;;
        *) record "finding: lincheck reached no verdict (exit code $verdict): $(tail -n 1 "$dir/$1.verdict")" ;;
    esac
}
