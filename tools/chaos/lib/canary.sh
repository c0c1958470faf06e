# The `--canary` mode, which verifies that the checks detect violations. Sourced by `run`.

# must_reject WHAT COMMAND..: COMMAND is a check of a planted violation, and must exit with 1.
must_reject() {
    local what=$1 code=0; shift
    "$@" >"$dir/check.txt" 2>&1 || code=$?
    [ "$code" = 1 ] || canary_failed=1
    say "    $what: $([ "$code" = 1 ] && echo rejected || echo "ACCEPTED (exit code $code)")"
}

# Returns 0 if the checks accept a healthy cluster and reject every planted violation.
run_canary() {
    scenario=wipe round_seed=$seed selected_faults=none canary_failed=0
    begin_round canary
    replace_after=10m
    say "canary: seed $round_seed: $nodes nodes, I/O backend $io_backend"
    cluster_up || { say "$(cat "$dir/events.txt")"; return 1; }
    canary_placement
    lww_load load || record "finding: cannot write the lww keys"
    canary_histories
    [ -z "$transactions" ] || canary_transactions
    canary_eventual
    canary_lost_writes
    cluster_down
    ! grep 'finding:' "$dir/events.txt" >&3 || canary_failed=1
    [ "$canary_failed" = 1 ] || say "canary: all violations were rejected; $SECONDS s"
    return "$canary_failed"
}

# accepts_edited CHECK FILE FILTER: edits FILE with the jq FILTER, and succeeds if CHECK prints no problem for it.
accepts_edited() {
    jq "$3" "$2" >"$dir/edited.json" || return 2
    [ -z "$("$1" "$dir/edited.json")" ]
}

# accepts_placement FILTER: edits the status of the settled cluster, and succeeds if the check finds no problem.
accepts_placement() { accepts_edited placement_problems "$dir/status.json" "$1"; }

canary_placement() {
    must_reject "a shard with two voters" accepts_placement '.stores[].shards[].voters |= .[1:]'
    must_reject "a learner that remains" accepts_placement '.stores[].shards[].learners = ["n9/0"]'
    must_reject "a store without its replicas" accepts_placement '.stores[].shards |= .[1:]'
    must_reject "a replaced node that keeps a replica" \
        accepts_placement '.nodes += [{name: "h1", map_state: "replaced", replicas: 1}]'
    must_reject "a replaced node that remains without eventual pools" \
        accepts_placement '.eventual.pools = [] | .nodes += [{name: "h1", map_state: "replaced", replicas: 0}]'
    must_reject "a dead node that remains" accepts_placement '.nodes += [{name: "h1", map_state: "dead", replicas: 0}]'
    must_reject "a kill after the move has ended" \
        is_filling s1.0 "$(jq -r '.shards[0].replicas[0].store' "$dir/status.json")" <"$dir/status.json"
}

# Records valid histories, and lets `lincheck --canary` falsify results and events in them.
canary_histories() {
    start_loads
    sleep 4
    stop_loads
    check_histories
    must_reject_mutations hot Stale Lost Phantom SharedVersion
    must_reject_mutations cold MissingEvent RepeatedEvent SwappedEvents UnappliedEvent
    must_reject_mutations cas LostUpdate Stale MissingEvent
    must_reject_mutations counter LostIncrement MissingEvent
    must_reject_mutations lock TwoHolders FallingToken
}

# must_reject_mutations LOAD MUTATION..: lincheck must reject every mutation of the history, which must allow these.
must_reject_mutations() {
    local name=$1 mutation; shift
    "$bin/lincheck" --canary "$dir/$name.jsonl" >"$dir/edited.txt" || canary_failed=1
    say "$(sed "s|^$dir/|    |" "$dir/edited.txt")"
    for mutation in "$@"; do
        grep -q "canary $mutation:" "$dir/edited.txt" || record "finding: the $name history does not allow $mutation"
    done
}

# accepts_convergence FILTER: like `accepts_placement`, for the eventual shards.
accepts_convergence() { accepts_edited divergence "$dir/status.json" "$1"; }

# must_find FINDING FILTER: the audit must report FINDING for its history, once the jq FILTER has edited each call.
must_find() {
    jq -c "$2" "$dir/audit.jsonl" >"$dir/edited.jsonl" || canary_failed=1
    must_reject "audit, $1" audit_check "$dir/edited.jsonl"
    grep -q ": $1: " "$dir/check.txt" || record "finding: the audit does not report: $1"
}

# Checks the eventual keyspaces after `canary_histories`, and then falsifies their status and their history.
canary_eventual() {
    check_eventual
    must_reject "unequal roots" accepts_convergence '.stores[0].eventual.replicas[].root = 1'
    must_reject "a hint that remains" accepts_convergence '.stores[0].eventual.hints = 1'
    must_reject "an unlisted replica" accepts_convergence '.stores[0].eventual.replicas[].is_listed = false'
    must_reject "a missing eventual replica" accepts_convergence '.stores[0].eventual.replicas |= .[1:]'
    must_find "lost addition" 'select(.op != "remove")'
    must_find "removed element" '., (select(.op == "add") | .op = "remove")'
    must_find "unwritten element" 'select(.op != "add")'
    must_find "counter out of range" 'select(.op == "increment") | .amount += 10'
    must_find "counter out of range" 'select(.op == "increment") | .amount = 0'
}

# Checks the bank and the locks after `canary_histories`, and then falsifies the bank's report and the status.
canary_transactions() {
    local field
    check_transactions
    must_reject_mutations lists StaleList
    must_reject "a wrong total" accepts_edited bank_problems "$dir/bank.json" '.phases[0].errors.wrong = 1'
    for field in oldest_lock prepared_parts commit_records; do
        must_reject "$field after the load" accepts_edited leftovers "$dir/status.json" ".stores[].shards[].$field = 1"
    done
}

# Copies all disks under load, writes more, and restores the copies. That loses acknowledged writes of every load.
canary_lost_writes() {
    local i name
    # The histories of `canary_histories` have used the keys, and a history must begin without them. Watchers would
    # only wait for events that are gone.
    key_prefix=2 watch_flag='' start_loads
    sleep 1.5
    for i in $(members); do node_kill "$i"; done
    for i in $(members); do cp -a --sparse=always "$dir/h$i/data" "$dir/h$i/copy"; node_start "$i"; done
    await 30 "the restart" is_settled
    base_load load && base_load verify || record "finding: cannot write and read the base keys"
    sleep 1
    for i in $(members); do node_kill "$i"; done
    for i in $(members); do rm -rf "$dir/h$i/data"; mv "$dir/h$i/copy" "$dir/h$i/data"; node_start "$i"; done
    await 30 "the second restart" is_settled
    stop_loads
    for name in "${recorded_loads[@]}"; do
        must_reject "all disks rolled back, $name keys" "$bin/lincheck" "$dir/$name.jsonl"
    done
    must_reject "all disks rolled back, base keys" base_load verify
    await 60 "the eventual replicas to converge" eventual_has_converged
    must_reject "all disks rolled back, sets and counters" audit_check "$dir/audit.jsonl"
}
