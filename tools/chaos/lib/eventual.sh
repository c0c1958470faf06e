# The loads on eventual keyspaces, and the checks of their results. Sourced by `run`.
#
# - `lww`: 1 MiB that is written before the faults and read after them. It gives the moves data to copy.
# - `audit`: additions, removals and reads of sets, and increments and reads of counters, with random quorums and
#   coordinators. They expose lost writes, repeated increments, and removed elements that return.

eventual_shards=4

create_eventual_keyspaces() {
    local type
    for type in lww set counter; do
        kvctl keyspace create "$type" --mode eventual --resolve "$type" --replicas "$replicas" \
            --shards "$eventual_shards" || return 1
    done
}

# lww_load load|verify: like `base_load`. A write that misses a replica fails the load too.
lww_load() {
    bench lww "$1" --keyspace lww -r 1 -w "$replicas" --strict --keys 256 --value-bytes 4096 --batch 8 --tasks 4 &&
        jq -e '.phases[0].underreplicated == null' "$dir/lww.json" >/dev/null
}

# audit STEP ARGUMENT..: runs `kvbench audit-STEP` in the client's namespace.
audit() {
    in_net client timeout --kill-after=5 $((seconds + 600)) "$load_bin/kvbench" "audit-$1" \
        --seeds "$(seeds)" "${@:2}" 3>&-
}

# Records the audit's history until the file `stop` exists.
audit_load() {
    audit load --sets set --counters counter --seed "$round_seed" --seconds $((seconds < 3100 ? seconds + 500 : 3600)) \
        --stop-file "$dir/stop" --history "$dir/audit.jsonl" >"$dir/audit.log" 2>&1 ||
        record "finding: kvbench audit-load failed: $(tail -n 1 "$dir/audit.log")"
}

# audit_check HISTORY: checks a history against the replicas, and against what the cluster promises in this round.
#
# A wipe or an eviction may lose the writes that have only one copy. Quorums overlap only if no replica is wiped or
# evacuated.
audit_check() {
    local promises=()
    if [[ $scenario =~ ^(wipe|rollout|evict)$ ]]; then
        promises=(--lost-nodes 1)
    elif [ "$replace_after" = 10m ]; then
        promises=(--overlap-replicas "$replicas")
    fi
    audit check --history "$1" ${promises[@]+"${promises[@]}"}
}

# divergence FILE: prints what keeps the status in FILE from showing converged eventual shards.
divergence() {
    jq -r --argjson replicas "$replicas" --argjson shards "$eventual_shards" '
        (.stores[] | select(.eventual.hints != 0) | "\(.store) has \(.eventual.hints) hints"),
        ([.stores[] | {store} + .eventual.replicas[]] | group_by(.shard)
         | (select(length != $shards) | "the stores have \(length) eventual shards"),
           (.[] | .[0].shard as $shard | map(.store) as $stores
            | (.[] | select((.is_listed | not) or .phase != "established" or .damage != null)
               | "\($shard) on \(.store) has \({is_listed, phase, damage})"),
              (select(length != $replicas or ($stores | map(sub("/.*"; "")) | unique | length) != $replicas)
               | "\($shard) is on \($stores)"),
              (select(map(.root) | unique | length > 1)
               | "the roots of \($shard) differ: \(map({store, objects, tombstones, agreed_ms}))")))' "$1" 2>&1
}

eventual_has_converged() {
    cluster_status 2000 >"$dir/status.json" || true
    [ -s "$dir/status.json" ] && divergence "$dir/status.json" >"$dir/unsettled.txt" && [ ! -s "$dir/unsettled.txt" ]
}

now_ms() { echo $((${EPOCHREALTIME//[!0-9]/} / 1000)); }
has_no_hints() { [ "$(query_status '[.stores[].eventual.hints] | all(. == 0)')" = true ]; }

# have_agreed_since MS: succeeds if every replica has all writes that any other had at that Unix time.
have_agreed_since() {
    local age=$(($(now_ms) - $1))
    [ "$(query_status "[.stores[].eventual.replicas[].agreed_ms] | all(. != null and . < $age)")" = true ]
}

# Waits until the writes so far are on all their replicas. A write that has lost one of its two copies in a wipe would
# otherwise be allowed to lose the other in the next.
await_spread() {
    await "$(settle_seconds)" "the delivery of the hints" has_no_hints &&
        await "$(settle_seconds)" "the eventual replicas to agree" have_agreed_since "$(now_ms)"
}

# Prints a JSON object with the numbers of the audit's calls by kind, and of its writes by outcome.
audit_counts() {
    jq -c -s '[.[] | .op, .write.outcome // empty, (select(.write.was_resent) | "resent")] | group_by(.)
        | map({(.[0]): length}) | add // {}' "$dir/audit.jsonl"
}

# Runs after the loads. The replicas must converge first, because a read would repair them.
check_eventual() {
    local verdict=0
    await 60 "the eventual replicas to converge" eventual_has_converged || true
    lww_load verify || record "finding: lww keys are lost or unreadable: $(tail -n 1 "$dir/lww.log")"
    jq -e -s '[.[] | select(.write.outcome == "acknowledged") | .op] | group_by(.) | map(select(length >= 10))
        | length == 3' "$dir/audit.jsonl" >/dev/null ||
        record "finding: fewer than 10 additions, removals or increments of the audit were acknowledged"
    audit_check "$dir/audit.jsonl" >"$dir/audit.verdict" 2>&1 || verdict=$?
    case $verdict in
        0) ;;
        1) record "finding: the audit of the eventual keyspaces fails:"$'\n'"$(cat "$dir/audit.verdict")" ;;
        *) record "finding: the audit reached no verdict (exit code $verdict): $(tail -n 1 "$dir/audit.verdict")" ;;
    esac
}
