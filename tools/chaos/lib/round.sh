# One round: founds a cluster, runs the loads, the scenario and the faults, and checks the results. Sourced by `run`.

# begin_round NAME: plans the round of `scenario` and `round_seed`, and creates its directory.
begin_round() {
    generate_plan
    dir=$tmp/$1 load_start_us=${EPOCHREALTIME//[!0-9]/}
    mkdir -p "$dir"
    : >"$dir/events.txt"
    printf '%s\n' ${plan[@]+"${plan[@]}"} >"$dir/plan.txt"
}

cluster_up() {
    local i init=(kvctl cluster init --seeds "$(hosts=$nodes seeds)" --nodes "$nodes")
    [ -z "$tls" ] || init=(found_secured)
    net_up
    for i in $(all_hosts); do node_create "$i"; done
    for i in $(seq 1 "$nodes"); do node_join "$i"; done
    "${init[@]}" --replicas "$replicas" --shards "$shards" \
        --replace-after "$replace_after" --move-rate "$move_rate" >"$dir/commands.log" 2>&1 ||
        { record "finding: kvctl cluster init failed: $(tail -n 1 "$dir/commands.log")"; return 1; }
    { kvctl keyspace create watched && kvctl keyspace alter watched --watch 1h; } >>"$dir/commands.log" 2>&1 ||
        { record "finding: cannot create the watched keyspace: $(tail -n 1 "$dir/commands.log")"; return 1; }
    create_eventual_keyspaces >>"$dir/commands.log" 2>&1 ||
        { record "finding: cannot create an eventual keyspace: $(tail -n 1 "$dir/commands.log")"; return 1; }
    await 30 "the new cluster" is_settled
}

cluster_down() { stop_nodes; net_down; rm -f "$dir"/h*.pid; }

# Runs the scenario and the faults under load. The load ends only after the cluster has settled, so its final reads see
# the final replicas.
run_under_load() {
    local faults rotation='' is_stuck=''
    base_load load || { record "finding: cannot write the base keys: $(tail -n 1 "$dir/base.log")"; return; }
    lww_load load || { record "finding: cannot write the lww keys: $(tail -n 1 "$dir/lww.log")"; return; }
    load_start_us=${EPOCHREALTIME//[!0-9]/}
    start_loads
    inject_faults & faults=$!
    if [ -n "$tls" ]; then rotate_during_faults & rotation=$!; fi
    "scenario_$scenario" || is_stuck=yes
    wait "$faults" || record "finding: fault injection failed"
    if [ -z "$is_stuck" ] && [ ${#plan[@]} -gt 0 ]; then await_settled "the last fault" || is_stuck=yes; fi
    if [ -n "$rotation" ]; then wait "$rotation"; [ -n "$is_stuck" ] || rotate_after_faults || is_stuck=yes; fi
    stop_loads
    base_load verify || record "finding: base keys are lost or unreadable: $(tail -n 1 "$dir/base.log")"
    [ -n "$is_stuck" ] || await 15 "the replicas to converge" has_converged
    [ -n "$is_stuck" ] || check_eventual
    [ -z "$transactions" ] || check_transactions
    [ -n "$is_stuck" ] || [ "$scenario" != upgrade ] || check_progress_after_upgrade
    check_processes
    check_histories
}

# Checks that all members are running, and that the removed nodes have exited by themselves.
check_processes() {
    local i
    for i in $(all_hosts); do
        if is_member "$i"; then
            is_running "$i" || record "finding: h$i exited: $(grep -v '^$' "$(log_path "$i")" | tail -n 1)"
        else
            wait_for_exit "$i" 15 || record "finding: h$i was removed, but is still running"
        fi
    done
}

# run_round NUMBER: runs the round of `scenario` and `round_seed`. Sets `result` to `passed`, `failed`, or `missed` for
# a resize round that found nothing but in which no kill hit a move.
run_round() {
    local started=$SECONDS panics name=${lasting_case:-$scenario} steps=run_under_load
    [ "$scenario" != lasting ] || steps=run_case
    begin_round "$name-$round_seed"
    [ -n "$json" ] || say "$name round $1: seed $round_seed: $nodes nodes, stores $stores, replicas $replicas," \
        "$io_backend, ${disks:+$fs, }memtables $memtable_mib MiB, replace after $replace_after"
    ! bin=$load_bin cluster_up || "$steps"
    cluster_down
    if panics=$(cd "$dir" && grep -l -E 'panicked at|a panic in thread' ./*.log); then
        record "finding: a panic in $(xargs <<<"$panics")"
    fi
    result=passed
    [ "$scenario" != resize ] || grep -q ' hit: ' "$dir/events.txt" || result=missed
    ! grep -q 'finding:' "$dir/events.txt" || result=failed
    report_round $((SECONDS - started))
    keep_or_remove_files
}

# Prints a JSON object with the counts of each load other than `hot`.
load_counts() {
    local name
    {
        for name in "${recorded_loads[@]:1}" ${transactions:+bank}; do
            [ ! -s "$dir/$name.json" ] || jq --arg name "$name" '{($name): {calls: .phases[0].calls,
                conflicts: (.phases[0].conflicts // 0), unknown: .phases[0].errors.unknown, events: .history.events,
                resumptions: (.conditions.watch_resumptions // 0)}}' "$dir/$name.json"
        done
        [ ! -s "$dir/audit.jsonl" ] || audit_counts | jq '{audit: .}'
    } | jq -c -s 'add // {}'
}

# report_round SECONDS: prints the round's events and result.
report_round() {
    local stats='{"operations":0,"acknowledged":0,"failed":0,"unknown":0,"longest_gap_ms":0,"longest_shard_gap_ms":0}'
    [ ! -s "$dir/hot.json" ] || stats=$(jq -c '.history' "$dir/hot.json")
    local loads
    loads=$(load_counts)
    if [ -n "$json" ]; then
        jq -c -n --arg scenario "$scenario" --argjson seed "$round_seed" --arg result "$result" \
            --argjson nodes "$nodes" --argjson replicas "$replicas" --arg host "$io_backend" \
            --arg disk "${disks:+$fs}" --argjson seconds "$1" --argjson history "$stats" \
            --argjson loads "$loads" --rawfile events "$dir/events.txt" '
            ($events | split("\n") | map(select(. != ""))) as $lines
            | {$scenario, $seed, $result, $nodes, $replicas, $host, $disk, $seconds, $history, $loads,
               events: $lines, findings: [$lines[] | select(contains("finding:"))]}'
        return
    fi
    say "$(cat "$dir/events.txt")"
    [ "$scenario" != lasting ] || return 0
    say "$(jq -r '"    \(.operations) operations: \(.acknowledged) acknowledged, \(.failed) failed, "
        + "\(.unknown) unknown; longest gap \(.longest_gap_ms | round) ms, "
        + "within a shard \(.longest_shard_gap_ms | round) ms"' <<<"$stats")"
    say "$(jq -r 'to_entries[] | "    \(.key): " + ([.value | to_entries[] | select(.value > 0)
        | "\(.value) \(.key)"] | join(", "))' <<<"$loads")"
    case $result in
        passed) say "    passed: linearizable, no write or event lost, $replicas replicas converged, healthy; $1 s" ;;
        missed) say "    not counted: all checks passed, but no kill hit a move; $1 s" ;;
        failed) say "    FAILED; $1 s" ;;
    esac
}

# Keeps the round's directory if the round failed or --keep was given, and removes it otherwise.
keep_or_remove_files() {
    if [ "$result" = failed ] || [ -n "$keep" ]; then
        rm -rf "${base:?}/${dir##*/}"
        mv "$dir" "$base"
        say "    kept in $base/${dir##*/}"
    else
        rm -rf "$dir"
    fi
}

# Runs `rounds` rounds of `scenario`. A missed round is replaced by one more. Returns 1 unless all rounds pass.
run_rounds() {
    local -A count=([passed]=0 [failed]=0 [missed]=0)
    local started=$SECONDS
    round_seed=$seed
    while [ $((count[passed] + count[failed])) -lt "$rounds" ] && [ "${count[missed]}" -le $((rounds + 1)) ]; do
        run_round $((count[passed] + count[failed] + 1))
        count[$result]=$((count[$result] + 1)) round_seed=$((round_seed + 1))
    done
    say "chaos: ${lasting_case:-$scenario}: ${count[passed]} of $rounds rounds passed, ${count[failed]} failed," \
        "${count[missed]} not counted; $((SECONDS - started)) s"
    [ "${count[passed]}" = "$rounds" ]
}
