# Queries of the cluster's state through kvctl. Sourced by `run`.

# The time in which a membership change must finish, in seconds. It includes the faults that delay the change.
settle_seconds() { echo $((seconds + 60)); }

seeds() { seq -f "h%g:7400" -s , 1 "$hosts"; }

# kvctl ARGUMENT..: runs kvctl in the client's namespace.
kvctl() { RINGKV_URL=ringkv://$(seeds) in_net client timeout 90 "$bin/kvctl" "$@" 3>&-; }

# cluster_status [TIMEOUT_MS]: prints the JSON of `kvctl status`. Fails unless the cluster is healthy.
cluster_status() { kvctl status --json --timeout-ms "${1:-1000}" 2>/dev/null; }

# A jq function for the status JSON: `host("n7/0")` is the number of that store's host.
# shellcheck disable=SC2016
jq_host='.nodes as $nodes | def host($store): $nodes[] | select("n\(.node)" == ($store // "" | sub("/.*"; "")))
    | .name[1:] | tonumber;'

# query_status FILTER: applies a jq filter, which may use `host`, to the status of a cluster in any state of health.
query_status() { { cluster_status || true; } | jq -r "$jq_host $1" 2>/dev/null; }

# find_host FILTER FALLBACK: sets REPLY to the host that FILTER selects, or to FALLBACK if there is none.
find_host() {
    REPLY=$(query_status "$1") || true
    [[ $REPLY =~ ^[1-6]$ ]] || REPLY=$2
}
busiest_leader() { find_host '[host(.shards[].leader)] | group_by(.) | max_by(length)[0]' "$1"; }
meta_leader() { find_host 'host(.meta.leader)' "$1"; }

# placement_problems FILE: prints what keeps the status in FILE from being the final state of a membership change.
#
# The map must list exactly the members, all active. With eventual keyspaces, replaced nodes without replicas stay too.
# Each shard must exist on exactly as many nodes as it should have replicas, and every replica must name exactly those
# stores as its voters. The check reads the stores' own Raft configurations, so it does not rely on kvctl's assessment.
placement_problems() {
    jq -r --argjson replicas "$replicas" --argjson shards "$shards" --arg members "$(members | xargs)" '
        ($members | split(" ") | map("h\(.) active")) as $wanted
        | (.eventual.pools | length > 0) as $keeps_replaced
        | del(.nodes[] | select($keeps_replaced and .map_state == "replaced" and .replicas == 0))
        | ([.nodes[] | "\(.name) \(.map_state)"] | sort | select(. != $wanted) | "the nodes are \(.)"),
          (.moving[] | "\(.) is moving"),
          ([.stores[] | {store} + .shards[]] | group_by(.shard)
           | (select(length != $shards + 1) | "the stores have \(length) shards"),
             (.[] | .[0].shard as $shard | (map(.store) | sort) as $stores
              | (if $shard != "s0.0" then $replicas elif ($wanted | length) >= 5 then 5 else 3 end) as $count
              | (select(length != $count or ($stores | map(sub("/.*"; "")) | unique | length) != $count)
                 | "\($shard) is on \($stores)"),
                (.[] | select((.voters | sort) != $stores or .outgoing + .learners != [])
                 | "\($shard) on \(.store) has \({voters, outgoing, learners})")))' "$1" 2>&1
}

# Succeeds if `kvctl status` exits with 0, the placement is final, and no move is pending. Otherwise unsettled.txt
# gives the reason.
is_settled() {
    local why=$dir/unsettled.txt code=0
    cluster_status 2000 >"$dir/status.json" || code=$?
    [ "$code" = 0 ] || { echo "kvctl status exits with $code" >"$why"; return 1; }
    placement_problems "$dir/status.json" >"$why" && [ ! -s "$why" ] || return 1
    [ "$(kvctl moves --json --timeout-ms 2000 2>/dev/null | jq .at_rest)" = true ] ||
        { echo "moves are pending" >"$why"; return 1; }
}

# Succeeds if the cluster has settled, and the replicas of each shard have applied the same entries.
has_converged() {
    is_settled || return 1
    echo "the applied indexes differ" >"$dir/unsettled.txt"
    jq -e '[.stores[].shards[]] | group_by(.shard) | all(.[]; [.[] | .applied, .commit] | unique | length == 1)' \
        "$dir/status.json" >/dev/null
}

# Prints the state and CPU time of each node's threads, which tell a blocked store from one that loops.
list_threads() {
    local i
    for i in $(members); do echo "h$i"; ps -L -o tid,stat,time,wchan:30,comm -p "$(node_pid "$i")" || true; done
}

# await SECONDS WHAT COMMAND..: waits until COMMAND succeeds. After SECONDS, records a finding, saves the cluster's
# state, and returns 1.
await() {
    local limit=$1 what=$2; shift 2
    : >"$dir/unsettled.txt"
    retry "$limit" "$@" && return 0
    record "finding: waited $limit s for $what: $(head -n 3 "$dir/unsettled.txt" | tr '\n' ';') see stuck.txt"
    { kvctl status --shards; kvctl moves; kvctl node list; list_threads; } >>"$dir/stuck.txt" 2>&1
    return 1
}
