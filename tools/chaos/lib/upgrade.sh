# The scenario `upgrade`: a rolling upgrade from the programs in `old_bin` to those in `bin`. Sourced by `run`.
#
# The old programs found the cluster and run the usual loads. These loads run beside them:
#
# - `proxy`: like `cold`, but also with reads, and through the old kvproxy.
# - `new`: the same calls by the new client.
# - `lwwo` and `lwwn`: last-writer-wins puts of unique keys, by the old and the new client.
# - `ttl`: puts that shorten and extend TTLs in the watched keyspace, by the old kvctl.

proxy_address=127.0.0.1:6380
upgrade_workload=(mixed verify --keys 4096 --rate 50 --tasks 32 --reads-percent 30 --deletes-percent 10)

new_load() { load_bin=$bin recorded_load new "${upgrade_workload[@]}"; }

proxy_is_listening() { [ -n "$(in_net client ss -Hltn src "$proxy_address")" ]; }

# One proxy process serves the whole load. kvbench takes every error reply for a write that was not applied, so the
# proxy's timeout must be the longer one.
proxy_load() {
    nsenter --net=/run/netns/client "$old_bin/kvproxy" --seeds "$(seeds)" --listen "$proxy_address" \
        --timeout-ms 30000 >"$dir/kvproxy.log" 2>&1 3>&- &
    local proxy=$!
    retry 30 proxy_is_listening || record "finding: kvproxy does not listen"
    bench_target=redis://$proxy_address recorded_load proxy "${upgrade_workload[@]}"
    kill "$proxy" || record "finding: kvproxy exited: $(tail -n 1 "$dir/kvproxy.log")"
    wait "$proxy" || true
}

# lww_batch NAME load|verify ARGUMENT..: writes or reads one batch of last-writer-wins keys. Every call must succeed.
lww_batch() {
    bench "$@" --keyspace lww -r "$replicas" -w 2 --strict --keys 128 --timeout-ms 30000 ||
        record "finding: the $2 phase of the $1 keys failed: $(tail -n 1 "$dir/$1.log")"
}

# lww_batches NAME: writes batches until the file `upgraded` exists, then one more, and then reads them all. kvbench
# records no history of an eventual keyspace, so each key is written only once.
lww_batches() {
    local batch count=0
    until [ -e "$dir/upgraded" ]; do
        lww_batch "$1$count-" load --tasks 1 --think-time-ms 40
        count=$((count + 1))
    done
    lww_batch "$1$count-" load
    for batch in $(seq 0 "$count"); do lww_batch "$1$batch-" verify; done
    record "  $1: $((count + 1)) batches were written and read"
}

# put_with_ttls KEY TTL..: puts a key of the watched keyspace once with each TTL.
put_with_ttls() {
    local ttl
    for ttl in "${@:2}"; do
        kvctl put --keyspace watched "ttl/$1" value --ttl "$ttl" --timeout-ms 30000 >>"$dir/ttl.log" 2>&1 ||
            record "finding: cannot put ttl/$1: $(tail -n 1 "$dir/ttl.log")"
    done
}

# watch_ttls GROUP ARGUMENT..: watches the keys `ttl/GROUP/`.
watch_ttls() { kvctl watch --keyspace watched --prefix "ttl/$1/" "${@:2}" 2>>"$dir/ttl.log"; }

# check_ttl_events GROUP CURSOR KEYS TYPE..: waits for the events of that many keys. Each must have exactly these types.
check_ttl_events() {
    local file=$dir/ttl-$1.events types=("${@:4}") matching
    watch_ttls "$1" --cursor "$2" --limit $(($3 * ${#types[@]})) --for 80s >"$file" ||
        record "finding: cannot watch the $1 TTLs: $(tail -n 1 "$dir/ttl.log")"
    matching=$(jq -s --arg types "${types[*]}" \
        'map(select(.key)) | group_by(.key) | map(select(map(.type) | join(" ") == $types)) | length' "$file")
    record "  ttl: $matching of $3 $1 keys have the events: ${types[*]}"
    [ "$matching" = "$3" ] || record "finding: the $1 TTLs have wrong events; see ${file##*/}"
}

# The short TTL outlasts a restart, so each release must fire or ignore the timers that the other one has written.
ttl_load() {
    local extended_cursor shortened_cursor number count=0
    extended_cursor=$(watch_ttls extended --limit 0 | jq -r .cursor)
    shortened_cursor=$(watch_ttls shortened --limit 0 | jq -r .cursor)
    until [ -e "$dir/upgraded" ]; do
        count=$((count + 1))
        put_with_ttls "extended/$count" 30s 1h
        put_with_ttls "shortened/$count" 1h 30s
        sleep 1
    done
    [ "$count" -gt 0 ] || record "finding: no key with a TTL was written during the upgrade"
    check_ttl_events shortened "$shortened_cursor" "$count" put put expire
    # By now, the first TTL of each extended key has passed too, which must not have ended the key.
    for number in $(seq "$count"); do put_with_ttls "extended/$number" 1s; done
    check_ttl_events extended "$extended_cursor" "$count" put put put expire
}

# check_overwrite KEY WRITER_BIN READER_BIN: checks that one release reads what the other has just put.
check_overwrite() {
    local value=$EPOCHREALTIME found
    bin=$2 kvctl put --keyspace lww -w 1 --strict "$1" "$value" >>"$dir/commands.log" 2>&1 ||
        { record "finding: $2/kvctl cannot put $1: $(tail -n 1 "$dir/commands.log")"; return; }
    found=$(bin=$3 kvctl get --keyspace lww -r "$replicas" "$1" 2>&1)
    [ "$found" = "$value" ] || record "finding: $2/kvctl has put $value into $1, but the key has: $found"
}

# The later of two puts must win, whichever releases have sent and coordinated them.
check_overwrites() {
    local key pids=()
    for key in overwritten-{1..4}; do
        {
            check_overwrite "$key" "$bin" "$old_bin"
            check_overwrite "$key" "$old_bin" "$bin"
        } &
        pids+=($!)
    done
    wait "${pids[@]}"
}

check_backup() {
    local step
    for step in create verify; do
        kvctl backup "$step" "$dir/backups" >>"$dir/backup.log" 2>&1 ||
            { record "finding: kvctl backup $step exits with $?: $(tail -n 1 "$dir/backup.log")"; return; }
    done
    record "  $(tail -n 1 "$dir/backup.log")"
}

# switch_release HOST old|new: restarts a node with that release, as docs/operate/upgrades.md describes it.
switch_release() {
    local -A programs=([old]=$old_bin [new]=$bin)
    await "$(settle_seconds)" "the permission to stop h$1" try_command node can-stop "h$1" || return 1
    record "upgrade: h$1 restarts with the $2 release"
    lock "$1"
    node_stop "$1"
    node_install "$1" "${programs[$2]}"
    node_start "$1"
    unlock "$1"
    await_settled "the restart of h$1" || return 1
    check_overwrites
}

active_version() { kvctl node list --json | jq .protocol; }

# has_risen_from VERSION: succeeds if the active version is above VERSION, and is the highest of every node.
has_risen_from() {
    kvctl node list --json | jq -c '{active: .protocol, highest: [.nodes[].protocol]}' >"$dir/unsettled.txt" &&
        jq -e ".active > $1 and (.highest | unique) == [.active]" "$dir/unsettled.txt" >/dev/null
}

# The first node returns to the old release, and so opens the files that the new one has written.
upgrade_nodes() {
    local old_version
    old_version=$(active_version)
    sleep_until $((2000 + join_ms))
    # The later backups continue this repository of the old release.
    bin=$old_bin check_backup
    switch_release "${order[0]}" new || return 1
    switch_release "${order[1]}" new || return 1
    check_backup
    switch_release "${order[0]}" old || return 1
    switch_release "${order[2]}" new || return 1
    [ "$(active_version)" = "$old_version" ] || record "finding: the active version has changed beside an old node"
    switch_release "${order[0]}" new || return 1
    await 30 "the active version to rise from $old_version" has_risen_from "$old_version" || return 1
    risen_at_ms=$(($(now_ms) - load_start_us / 1000))
    record "upgrade: the active version has risen from $old_version to $(active_version)"
    check_overwrites
    check_backup
    sleep_until $((risen_at_ms + 8000))
}

scenario_upgrade() {
    local writers=() code=0
    load_bin=$old_bin lww_batches lwwo &
    writers+=($!)
    load_bin=$bin lww_batches lwwn &
    writers+=($!)
    bin=$old_bin ttl_load &
    writers+=($!)
    upgrade_nodes || code=1
    : >"$dir/upgraded"
    wait "${writers[@]}"
    return "$code"
}

# Checks that the clients that connected before the upgrade still write after it. The clock of a history starts after
# that of the round, so no earlier write counts.
check_progress_after_upgrade() {
    local name writes counts=''
    for name in "${recorded_loads[@]}"; do
        writes=$(acknowledged_writes "$name" "$risen_at_ms")
        counts+=", $name $writes"
        [ "${writes:-0}" -ge 5 ] || record "finding: fewer than 5 writes of $name keys succeeded after the upgrade"
    done
    record "  acknowledged writes after the upgrade: ${counts#, }"
}
