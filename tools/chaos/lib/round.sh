# One round: starts the cluster, runs the load and the faults, and checks the results. Sourced by `run`.

cluster_up() {
    local i
    net_up
    for i in $(seq 1 "$nodes"); do node_create "$i"; done
    for i in $(seq 1 "$nodes"); do node_start "$i"; done
    local deadline=$((SECONDS + 30))
    until replicas_converged; do
        [ "$SECONDS" -lt "$deadline" ] || { record "finding: the cluster did not start within 30 s"; return 1; }
        sleep 0.1
    done
}

cluster_down() { stop_nodes; net_down; rm -f "$dir"/n*.pid; }

# load SECONDS PHASE..: runs kvbench in the client's namespace. The think time keeps the history small enough for
# lincheck to decide.
load() {
    local duration=$1; shift
    in_net client timeout --kill-after=5 $((duration + 60)) "$bin/kvbench" "$@" --seeds "$(seeds)" \
        --prefix "${key_prefix:-r}" --keys 24 --clients 4 --tasks 16 --think-time-ms 4 --reads-percent 50 --deletes-percent 12 \
        --value-bytes 4000 --seconds "$duration" --timeout-ms 2000 --seed "$round_seed" --probe-dir "$dir" \
        --history "$dir/history.jsonl" --json "$dir/bench.json" \
        >"$dir/bench.log" 2>&1 3>&- || [ $? = 1 ] # Exit code 1 means that some calls failed, which is expected.
}

# Injects the faults in `plan` at their scheduled times, and returns when the last one has healed.
inject_faults() {
    local line at fault node other ms now
    for line in ${plan[@]+"${plan[@]}"}; do
        read -r at fault node other ms <<<"$line"
        now=${EPOCHREALTIME//[!0-9]/}
        now=$(((now - load_start_us) / 1000))
        [ "$now" -ge "$at" ] || sleep_ms $((at - now))
        "fault_${fault//-/_}" "$node" "$other" "$ms" 3>&- &
    done
    wait
}

# run_round SEED NUMBER: runs one round. Returns 1 if it has a finding.
run_round() {
    local number=$2 started=$SECONDS
    round_seed=$1
    local requested_nodes=$nodes
    generate_plan "$nodes" "$round_seed"
    dir=$tmp/seed-$round_seed load_start_us=${EPOCHREALTIME//[!0-9]/}
    mkdir -p "$dir"
    : >"$dir/faults.txt"
    printf '%s\n' ${plan[@]+"${plan[@]}"} >"$dir/plan.txt"
    [ -n "$json" ] || say "round $number: seed $round_seed: $nodes nodes, $replicas replicas," \
        "I/O backend $io_backend, ${disks:+$fs, }memtables $memtable_mib MiB"
    if cluster_up; then
        load_start_us=${EPOCHREALTIME//[!0-9]/}
        load "$seconds" mixed verify verify &
        local bench=$!
        # The subshell makes its `wait` cover only the faults and not kvbench.
        (inject_faults) || record "finding: fault injection failed"
        record "all faults healed"
        wait "$bench" || record "finding: kvbench failed: $(tail -n 1 "$dir/bench.log")"
        check_recovery
    fi
    cluster_down
    check_results
    report_round "$number" $((SECONDS - started))
    nodes=$requested_nodes
    local failed=0
    grep -q 'finding:' "$dir/faults.txt" && failed=1
    keep_or_remove_files "$failed"
    return "$failed"
}

# Checks after the load that the replicas converge and that all nodes are still running.
check_recovery() {
    local i deadline=$((SECONDS + 10))
    until replicas_converged; do
        if [ "$SECONDS" -ge "$deadline" ]; then
            record "finding: the replicas did not converge within 10 s"
            cluster_status 2000 >"$dir/status.json" || true
            break
        fi
        sleep 0.2
    done
    for i in $(seq 1 "$nodes"); do
        is_running "$i" || record "finding: n$i exited unexpectedly: $(grep -v '^$' "$(log_path "$i")" | tail -n 1)"
    done
}

# Checks the node logs for panics, kvbench's report for errors, and the history for linearizability.
check_results() {
    local failed_reads verdict=0
    if grep -l -E 'panicked at|a panic in thread' "$dir"/n*.log >"$dir/panics" 2>/dev/null; then
        record "finding: a panic in $(tr '\n' ' ' <"$dir/panics")"
    fi
    [ -s "$dir/bench.json" ] || return 0
    failed_reads=$(jq '.phases[-1].errors | .not_applied + .applied + .unknown + .unanswered' "$dir/bench.json")
    [ "$failed_reads" = 0 ] || record "finding: $failed_reads reads failed after all faults had healed"
    [ "$(jq '[.phases[].errors.wrong] | add' "$dir/bench.json")" = 0 ] ||
        record "finding: a read returned another key's value"
    [ "$(jq '[.phases[].errors.lost_callers] | add' "$dir/bench.json")" = 0 ] || record "finding: the client panicked"
    [ "$(jq '.history.acknowledged' "$dir/bench.json")" -ge 200 ] ||
        record "finding: fewer than 200 operations were acknowledged"
    timeout 120 "$bin/lincheck" "$dir/history.jsonl" >"$dir/verdict.txt" 2>&1 || verdict=$?
    case $verdict in
        0) ;;
        1) record "finding: not linearizable, see verdict.txt" ;;
        *) record "finding: lincheck reached no verdict (exit code $verdict): $(tail -n 1 "$dir/verdict.txt")" ;;
    esac
}

# report_round NUMBER SECONDS: prints the round's events and result.
report_round() {
    local stats='{operations: 0, acknowledged: 0, failed: 0, unknown: 0, longest_gap_ms: 0, longest_shard_gap_ms: 0}'
    [ ! -s "$dir/bench.json" ] || stats=$(jq -c '.history' "$dir/bench.json")
    if [ -n "$json" ]; then
        jq -c -n --argjson seed "$round_seed" --argjson nodes "$nodes" --argjson replicas "$replicas" \
            --arg host "$io_backend" --arg disk "${disks:+$fs}" --argjson seconds "$2" --argjson history "$stats" \
            --rawfile faults "$dir/faults.txt" '
            ($faults | split("\n") | map(select(. != ""))) as $lines
            | {$seed, $nodes, $replicas, $host, $disk, $seconds, $history, faults: $lines,
               findings: [$lines[] | select(contains("finding:"))]}'
        return
    fi
    say "$(cat "$dir/faults.txt")"
    say "$(jq -r '"    \(.operations) operations: \(.acknowledged) acknowledged, \(.failed) failed, "
        + "\(.unknown) unknown; longest gap \(.longest_gap_ms | round) ms, "
        + "within a shard \(.longest_shard_gap_ms | round) ms"' <<<"$stats")"
    if grep -q 'finding:' "$dir/faults.txt"; then
        [ ! -s "$dir/verdict.txt" ] || say "$(head -n 40 "$dir/verdict.txt")"
        say "    FAILED; $2 s"
    else
        say "    passed: linearizable, all keys readable, replicas converged; $2 s"
    fi
}

# keep_or_remove_files FAILED: keeps the round's directory if FAILED is 1 or --keep was given, and removes it otherwise.
keep_or_remove_files() {
    if [ "$1" = 1 ] || [ -n "$keep" ]; then
        rm -rf "$base/seed-$round_seed"
        mv "$dir" "$base/seed-$round_seed"
        say "    kept in $base/seed-$round_seed"
    else
        rm -rf "$dir"
    fi
}
