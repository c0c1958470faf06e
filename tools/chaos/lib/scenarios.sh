# The membership changes that run during the load. Sourced by `run`.
#
# Each `scenario_NAME` function returns once the cluster has settled in its final shape, or fails after it has recorded
# a finding. Random faults may run at the same time, so every step is retried. `order` lists all hosts in random order.

await_settled() { await "$(settle_seconds)" "$1" is_settled && record "settled after $1"; }

# try_command ARGUMENT..: runs a kvctl command once, and logs its output.
try_command() {
    local code=0
    kvctl "$@" --timeout-ms 3000 >"$dir/unsettled.txt" 2>&1 || code=$?
    { echo "kvctl $*: exit code $code"; cat "$dir/unsettled.txt"; } >>"$dir/commands.log"
    return "$code"
}

join() { record "join: h$1 starts with an empty directory"; node_join "$1"; }

# The cluster refuses a drain until the nodes that take over have joined.
drain() { await "$(settle_seconds)" "the drain of h$1" try_command node drain --no-wait "h$1" && record "drain: h$1"; }

# try_remove HOST: succeeds if the node is removed now, or was removed by an earlier attempt with an unknown outcome.
try_remove() { try_command node remove "h$1" || grep -q 'is not the ID, name or address' "$dir/unsettled.txt"; }

# The cluster refuses the removal until the node has no replicas.
remove() {
    await "$(settle_seconds)" "the removal of h$1" try_remove "$1" || return 1
    record "remove: h$1"
    lock "$1"; rm "$dir/h$1.member"; unlock "$1"
}

# One node joins, and a random node is drained and removed. The drain may overlap with the moves of the join.
scenario_replace() {
    sleep_until "$join_ms"; join "$hosts"
    sleep_until "$drain_ms"; drain "${order[0]}" && remove "${order[0]}" && await_settled "the removal"
}

# try_evict HOST: succeeds if the node is evicted, also by an earlier attempt, and whether or not all nodes know of it.
# Of the risks that a refusal names, it accepts only the loss of undelivered writes.
try_evict() {
    local out=$dir/unsettled.txt
    try_command node evict "h$1" --timeout 1s && return
    if grep -q 'may hold writes to eventual' "$out" && ! grep -q '; also ' "$out"; then
        try_command node evict "h$1" --timeout 1s --force && return
    fi
    grep -qE '^Evicted|is not the ID, name or address' "$out"
}

# A running node is evicted, in half of the rounds the meta leader. Only then does another node join.
scenario_evict() {
    local victim
    sleep_until "$drain_ms"
    REPLY=$((order[0] % nodes + 1))
    [ "${aims_at_meta[0]}" = 0 ] || meta_leader "$REPLY"
    victim=$REPLY
    await "$(settle_seconds)" "the eviction of h$victim" try_evict "$victim" || return 1
    record "evict: h$victim"
    lock "$victim"; rm "$dir/h$victim.member"; unlock "$victim"
    [ -z "$tls" ] || renew_join_token || return 1
    join "$hosts"
    await_settled "the eviction" || return 1
    [ -z "$tls" ] || check_locked_out "$victim"
}

set_move_rate() { await "$(settle_seconds)" "a new move rate" try_command cluster settings --move-rate "$1"; }

# Three nodes grow to five and shrink to three. In both phases, a node is killed during a move. Until that kill, a low
# rate makes each move last several seconds.
scenario_resize() {
    local slow_rate=256KiB
    set_move_rate "$slow_rate" || return 1
    sleep_until "$join_ms"; join 4; join 5
    kill_during_move "${kill_roles[0]}" "${down_ms[0]}"
    set_move_rate "$move_rate" && await_settled "the joins" || return 1
    set_move_rate "$slow_rate" && drain "${order[0]}" && drain "${order[1]}" || return 1
    kill_during_move "${kill_roles[1]}" "${down_ms[1]}"
    set_move_rate "$move_rate" && remove "${order[0]}" && remove "${order[1]}" && await_settled "the removals"
}

# find_move ROLE: prints `VICTIM SHARD DESTINATION COPIED BYTES` for the move of a Raft replica that is partly copied
# and has the most bytes left. VICTIM is the host that has ROLE in the move. Fails if there is no such move.
find_move() {
    cluster_status >"$dir/move-status.json" || [ -s "$dir/move-status.json" ] || return 1
    kvctl moves --json --timeout-ms 1000 >"$dir/moves.json" 2>/dev/null || return 1
    jq -e -r --arg role "$1" --slurpfile moves "$dir/moves.json" "$jq_host"'
        ([.meta, .shards[]] | INDEX(.shard)) as $shards
        | ([.stores[].shards[]] | INDEX(.shard)) as $raft
        | [$moves[0].running[] | select($raft[.shard] and .copied_bytes > 0 and .copied_bytes < .bytes)]
        | max_by(.bytes - .copied_bytes) // empty
        | {source: .from, destination: .to, sender: $shards[.shard].leader,
           "meta-leader": $shards["s0.0"].leader}[$role] as $victim
        | "\(host($victim)) \(.shard) \(.to) \(.copied_bytes) \(.bytes)"' "$dir/move-status.json" 2>/dev/null
}

# is_filling SHARD STORE: succeeds if the status on standard input shows that SHARD is moving, and that STORE is a
# learner in the configuration of the replica with the newest log.
is_filling() {
    jq -e --arg shard "$1" --arg store "$2" 'any(.moving[]; . == $shard)
        and ([.stores[].shards[] | select(.shard == $shard)] | max_by([.term, .last]) | any(.learners[]?; . == $store))
        ' >/dev/null 2>&1
}

# kill_during_move ROLE MS: sends SIGKILL to the node that has ROLE in a running move, and restarts it after MS.
#
# The kill is a *hit* only if the move had copied some bytes before it, and the destination is still a learner after
# it. After a miss, the function tries the next move. It gives up once the moves have ended, or after 3 kills.
kill_during_move() {
    local move victim shard to copied bytes kills=0 has_moved='' deadline=$((SECONDS + seconds + 20))
    while [ "$kills" -lt 3 ] && [ "$SECONDS" -lt "$deadline" ]; do
        if ! move=$(find_move "$1"); then
            case $(jq .at_rest "$dir/moves.json" 2>/dev/null) in
                false) has_moved=yes ;;
                true) [ -z "$has_moved" ] || break ;;
            esac
            sleep 0.05
            continue
        fi
        read -r victim shard to copied bytes <<<"$move"
        try_lock "$victim" || continue
        node_kill "$victim"
        kills=$((kills + 1))
        record "kill: h$victim ($1) killed while $shard moves to $to, at $((copied >> 10)) of $((bytes >> 10)) KiB"
        cluster_status >"$dir/move-status.json" || true
        # jq 1.6 succeeds on empty input.
        if [ -s "$dir/move-status.json" ] && is_filling "$shard" "$to" <"$dir/move-status.json"; then
            record "  hit: $to is still a learner of $shard"
            sleep_ms "$2"; node_start "$victim"; unlock "$victim"
            return 0
        fi
        record "  miss: the move may have ended before the kill"
        node_start "$victim"; unlock "$victim"
    done
    record "  no kill of the $1 hit a move"
}

# One node loses its whole directory, and one store loses or corrupts its files, in random order. Half of the victims
# lead the meta group.
scenario_wipe() {
    local step
    sleep_until "$join_ms"
    for step in 0 1; do
        [ "$step" = 0 ] || await_spread || return 1
        REPLY=${order[step]}
        [ "${aims_at_meta[step]}" = 0 ] || meta_leader "$REPLY"
        wipe "$REPLY" "${damages[step]}" "${down_ms[step]}" || return 1
    done
}

node_id() { sed -n 's/^node = //p' "$dir/h$1/data/identity" 2>/dev/null; }

# corrupt_files DIRECTORY PATTERN: overwrites the first 16 KiB of the matching files. Fails if there is none.
corrupt_files() {
    find "$1" -type f -name "$2" -print -exec dd if=/dev/urandom of={} bs=16K count=1 conv=notrunc status=none ';' |
        grep -c . >/dev/null
}

# wipe HOST node|store|wal|manifest MS: kills the node, damages its files, restarts it after MS, and awaits the repair.
wipe() {
    local i=$1 old_id data=$dir/h$1/data store=store-000$(($3 % stores)) damaged=0
    lock "$i"
    node_kill "$i"
    old_id=$(node_id "$i")
    case $2 in
        node) record "wipe: h$i (n$old_id) killed, and its data directory deleted"; rm -r "$data" ;;
        store) record "wipe: h$i (n$old_id) killed, and $store deleted"; rm -r "${data:?}/$store" ;;
        wal) record "wipe: h$i (n$old_id) killed, and the WAL of $store corrupted"
            corrupt_files "$data/$store" 'segment-*' ;;
        manifest) record "wipe: h$i (n$old_id) killed, and the manifest of $store corrupted"
            corrupt_files "$data/$store" 'MANIFEST-*' ;;
    esac || damaged=$?
    # A later power loss must not undo the damage.
    sync -f "$dir/h$i"
    sleep_ms "$3"; node_start "$i"; unlock "$i"
    [ "$damaged" = 0 ] || { record "finding: cannot damage the files of h$i"; return 1; }
    await_settled "the repair of h$i" || return 1
    if [ "$2" = node ]; then
        await 20 "a new ID for h$i" has_new_id "$i" "$old_id"
    else
        await 20 "the replacement of $store on h$i" has_replaced_directory "$data/$store"
    fi
}

has_new_id() { local id; id=$(node_id "$1") && [ "${id:-0}" -gt "$2" ]; }
has_replaced_directory() { [ ! -e "$1" ] && compgen -G "$1.[0-9]*" >/dev/null; }
