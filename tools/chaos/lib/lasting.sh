# The scenarios with lasting faults, full disks, reboots and replaced machines. Sourced by `run`.

lasting_faults=(large-packets disk-full starved-cpu slow-disks frozen-disk)
lasting_seconds=25

now_ms() { echo $((${EPOCHREALTIME//[!0-9]/} / 1000)); }

# probe MS: writes 32 values of 3 kB to all shards. Fails unless each is acknowledged within MS milliseconds.
probe() { bench probe load --keys 32 --value-bytes 3000 --batch 1 --tasks 32 --timeout-ms "$1"; }

# Each `lasting_NAME HOST` function keeps its fault until the file `heal` exists.
wait_for_heal() { until [ -e "$dir/heal" ]; do sleep 0.1; done; }

lasting_large_packets() {
    local i
    drop_packets "h$1" "ip saddr != $client_ip meta length > 1400"
    for i in $(other_hosts "$1"); do drop_packets "h$i" "ip saddr $subnet.$1 meta length > 1400"; done
    wait_for_heal; heal_network
}

lasting_disk_full() { disk_fill "$1"; wait_for_heal; disk_free "$1"; }

lasting_frozen_disk() { fsfreeze -f "$dir/h$1"; wait_for_heal; fsfreeze -u "$dir/h$1"; }

lasting_starved_cpu() {
    local pid
    pid=$(node_pid "$1")
    until [ -e "$dir/heal" ]; do kill -STOP "$pid"; sleep 0.11; kill -CONT "$pid"; sleep 0.012; done
}

# limit_writes COUNT: limits each host's own loop disk to COUNT writes per second, or lifts the limit with 0.
write_limits=/sys/fs/cgroup/blkio/blkio.throttle.write_iops_device
limit_writes() { local i; for i in $(all_hosts); do echo "$(mountpoint -d "$dir/h$i") $1" >"$write_limits"; done; }
lasting_slow_disks() { trap 'limit_writes 0' EXIT; limit_writes $((4 * stores)); wait_for_heal; }

# One fault lasts for 25 s. Writes must resume, and the status must name the host and never hide an outage.
scenario_lasting() {
    local fault=${lasting_faults[round_seed % ${#lasting_faults[@]}]} victim injector
    if [[ $fault == *disk* && -z $disks ]] || [[ $fault == slow-disks && ! -w $write_limits ]]; then
        record "(skipped: this machine does not allow $fault, so large packets are lost instead)"
        fault=large-packets
    fi
    sleep_until "$join_ms"; busiest_leader "${order[0]}"; victim=$REPLY
    record "lasting: $fault, h$victim"
    "lasting_${fault//-/_}" "$victim" 3>&- & injector=$!
    sleep 0.5
    observe_lasting_fault
    [ "$fault" = slow-disks ] || check_victim "$victim"
    : >"$dir/heal"; wait "$injector"
    await_settled "the lasting fault"
}

observe_lasting_fault() {
    local start_ms=$(($(now_ms) - 500)) served_ms gap_ms=0
    served_ms=$start_ms
    while [ $(($(now_ms) - start_ms)) -lt $((lasting_seconds * 1000)) ]; do
        if probe 10000; then
            [ $(($(now_ms) - served_ms)) -le "$gap_ms" ] || gap_ms=$(($(now_ms) - served_ms))
            served_ms=$(now_ms); sleep 0.3
        elif cluster_status 3000 >"$dir/outage.json"; then
            record "finding: the status is healthy, although a write has waited for 10 s"
        fi
    done
    probe 20000 || record "finding: writes fail although a majority works: $(tail -n 1 "$dir/probe.log")"
    record "  the longest time without a write to every shard was $gap_ms ms"
}

# check_victim HOST: checks that the status names HOST, and that HOST leads no shard.
check_victim() {
    local causes
    causes=$(query_status "[.problems[] | select(any(.stores[]; host(.) == $1)).cause] | join(\" \")")
    record "  the status reports for h$1: $causes"
    [ -n "$causes" ] || record "finding: the status does not name h$1"
    [ -z "$(query_status ".shards[] | select(host(.leader) == $1).shard")" ] || record "finding: h$1 still leads"
}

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
