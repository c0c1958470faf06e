# The scenarios with replaced machines, reboots and full disks. Sourced by `run`.

# probe MS: writes 32 values of 3 kB to all shards. Fails unless each is acknowledged within MS milliseconds.
probe() { bench probe load --keys 32 --value-bytes 3000 --batch 1 --tasks 32 --timeout-ms "$1"; }

is_ready() { in_net client curl -fsS --noproxy '*' --max-time 2 "http://h$1:7400/readyz" >"$dir/unsettled.txt" 2>&1; }

# Each machine is replaced by an empty one as soon as the previous one is ready, as an orchestrator would do it.
scenario_rollout() {
    local i
    for i in "${order[@]}"; do
        record "rollout: h$i is replaced by an empty machine"
        node_kill "$i"; rm -rf "$dir/h$i/data"; node_start "$i"
        await "$(settle_seconds)" "the readiness of h$i" is_ready "$i" || return 1
    done
    await_settled "the rollout"
}

# bulk_load MIB ARGUMENT..: writes about MIB MiB of values that do not compress.
bulk_load() { bench bulk load --keys $(($1 * 16)) --value-bytes 65536 --batch 1 --tasks 4 "${@:2}"; }

# A node misses many times the usual retention of the WAL, and both others restart. It must need no snapshot.
scenario_reboot() {
    local i victim=${order[0]} before
    snapshots() { query_status "[.stores[] | select(host(.store) == $victim).counters.snapshots_installed] | add"; }
    # The size of the WAL would not do, because a follower that lagged during the load has extended it already.
    written_mib() {
        query_status "[.stores[] | select(host(.store) == ${order[1]}).wal // empty
            | capture(\"written_bytes: (?<n>[0-9]+)\").n | tonumber] | (add // 0) / 1048576 | floor"
    }
    bulk_load 100 || { record "finding: cannot load the data: $(tail -n 1 "$dir/bulk.log")"; return 1; }
    before=$(written_mib); node_kill "$victim"
    has_grown() { [ "$(written_mib)" -ge $((before + 24)) ]; }
    await 60 "24 MiB of writes" has_grown || true
    for i in "${order[@]:1}"; do crash "$i" 0; done
    record "reboot: h$victim returns; it has missed at least 24 MiB of the WAL"
    node_start "$victim"
    await_settled "the reboot" || return 1
    [ "$(snapshots)" = 0 ] || record "finding: h$victim has fetched $(snapshots) snapshots"
}

# Writes fill all disks, and another program takes the rest. Restarts, reads, deletes and a drop must still work.
scenario_full() {
    local i loader
    [ -n "$disks" ] || { record "(skipped: this machine does not allow loop disks)"; sleep 5; return; }
    try_command keyspace create bulk && try_command put doomed 1 || { record "finding: a command failed"; return 1; }
    bulk_load 400 --keyspace bulk --timeout-ms 3000 & loader=$!
    is_full() { [ "$(query_status '[.stores[] | select(.disk_full).node] | unique | length')" -ge 2 ]; }
    await 90 "full disks" is_full
    pkill -P "$loader" || true
    record "full: the disks have $(df --output=pcent "$dir"/h? | tail -n +2 | xargs) in use"
    for i in "${order[@]}"; do disk_fill "$i"; done
    for i in "${order[@]}"; do crash "$i" 0; await 30 "a read on full disks" try_command get doomed || return 1; done
    await 10 "a delete on full disks" try_command del doomed || return 1
    await 10 "a drop on full disks" try_command keyspace drop bulk --yes || return 1
    await_settled "the drop" && { probe 10000 || record "finding: writes do not resume"; }
}
