# The `--canary` mode, which verifies that the checks detect violations. Sourced by `run`.

# Runs two tests. The first records a valid history and lets `lincheck --canary` falsify results in it. The second rolls
# all disks back to an older copy, which loses acknowledged writes. Returns 0 if lincheck rejects every bad history.
run_canary() {
    local i failed=0
    round_seed=$seed selected_faults=none
    generate_plan "${nodes:-3}" "$round_seed"
    dir=$tmp/canary load_start_us=${EPOCHREALTIME//[!0-9]/}
    mkdir -p "$dir"
    : >"$dir/faults.txt"
    say "canary: seed $round_seed: $nodes nodes, I/O backend $io_backend"
    cluster_up || { say "canary: the cluster did not start"; return 1; }
    # lincheck assumes that every key starts absent, so the two histories must use different keys.
    key_prefix=valid load 2 mixed verify
    "$bin/lincheck" "$dir/history.jsonl" >"$dir/verdict.txt" || {
        say "$(cat "$dir/verdict.txt")"
        say "canary: lincheck did not accept the fault-free history"
        failed=1
    }
    "$bin/lincheck" --canary "$dir/history.jsonl" >"$dir/edited.txt" || failed=1
    say "$(sed "s|^$dir/|    |" "$dir/edited.txt")"

    roll_back_disks &
    load 8 mixed verify
    wait $! || { say "canary: cannot roll back the disks"; failed=1; }
    cluster_down
    local verdict=0
    "$bin/lincheck" --show 1 "$dir/history.jsonl" >"$dir/verdict.txt" 2>&1 || verdict=$?
    if [ "$verdict" = 1 ]; then
        say "    all disks rolled back to an older copy: rejected"
    else
        say "    all disks rolled back to an older copy: ACCEPTED ($verdict); lincheck missed the lost writes"
        failed=1
    fi
    [ "$failed" = 1 ] || say "canary: all bad histories were rejected; $SECONDS s"
    return "$failed"
}

# Copies every node's data while the nodes are down, runs them for 3 s, and then restores the copies.
roll_back_disks() {
    local i
    sleep_ms 1500
    for i in $(seq 1 "$nodes"); do node_kill "$i"; done
    for i in $(seq 1 "$nodes"); do cp -a --sparse=always "$dir/n$i/data" "$dir/n$i/copy"; node_start "$i"; done
    sleep_ms 3000
    for i in $(seq 1 "$nodes"); do node_kill "$i"; done
    for i in $(seq 1 "$nodes"); do rm -rf "$dir/n$i/data"; mv "$dir/n$i/copy" "$dir/n$i/data"; node_start "$i"; done
}
