# The loads of `--transactions`, and the checks of their results. Sourced by `run`.
#
# - `bank`: transfers between 16 accounts, and reads of all of them in one transaction. They expose a torn transfer.
# - `lists`: transactions that append to and read a few lists, beside plain appends and gets. They expose lost and
#   repeated writes, and every history that is not strictly serializable.

bank_load() {
    bench bank transfer --totals-percent 20 --keys 16 --clients 2 --tasks 8 --think-time-ms 30 --warmup 0 \
        --seconds $((seconds + 500)) --stop-file "$dir/stop" --timeout-ms 2000 ||
        [ $? = 1 ] || record "finding: kvbench failed: $(tail -n 1 "$dir/bank.log")"
}

lists_load() { recorded_load lists list-append verify --keys 1024 --clients 2 --tasks 8 --think-time-ms 30; }

# bank_problems FILE: prints what is wrong with the report of the `bank` load.
bank_problems() {
    jq -r '.phases as [$transfers, $last]
        | (([.phases[].errors.wrong] | add) | select(. > 0) | "\(.) reads of all accounts had a wrong total"),
          (select([.phases[].errors.lost_callers] | add > 0) | "the client panicked"),
          (select($last.calls != 1 or $last.errors.not_applied > 0)
           | "the accounts were unreadable after all faults had healed"),
          ($transfers | select(.calls - ([.errors[]] | add) < 50) | "fewer than 50 calls on accounts succeeded")' \
        "$1" 2>&1
}

# leftovers FILE: prints the locks, prepared parts and commit records that the status in FILE lists.
leftovers() {
    jq -r '.stores[] | {store} + .shards[] | select(.oldest_lock or .prepared_parts or .commit_records)
        | "\(.shard) on \(.store) has \({oldest_lock, prepared_parts, commit_records})"' "$1" 2>&1
}

has_no_leftovers() {
    is_settled && leftovers "$dir/status.json" >"$dir/unsettled.txt" && [ ! -s "$dir/unsettled.txt" ]
}

# Runs after the loads. `check_histories` covers the history of the lists.
check_transactions() {
    local problem
    [ -s "$dir/bank.json" ] || record "finding: the bank load wrote no report"
    [ ! -s "$dir/bank.json" ] || while read -r problem; do
        record "finding: $problem"
    done < <(bank_problems "$dir/bank.json")
    await 15 "the end of all locks and commit records" has_no_leftovers || true
}
