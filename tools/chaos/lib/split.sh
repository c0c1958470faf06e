# The scenario `split`. Sourced by `run`.

# One shard becomes four, and a kill follows the start of the first two splits. A store takes part in one split at a
# time, so further splits would come after the random faults.
scenario_split() {
    kill_during_split s1.0 "${kill_roles[0]}" "${down_ms[0]}" || return 1
    kill_during_split "s1.$((2 + round_seed / 2 % 2))" "${kill_roles[1]}" "${down_ms[1]}" || return 1
    shards=4
    # The command continues where an earlier attempt has stopped.
    await "$(settle_seconds)" "the split into $shards shards" try_command pool split default --shards "$shards" \
        --timeout 20s || return 1
    record "split: the pool has $shards shards"
    await_settled "the splits"
}

# split_victims SHARD ROLE: prints the hosts that have ROLE for SHARD.
split_victims() {
    local shard="(.shards[] | select(.shard == \"$1\"))"
    case $2 in
        leader) find_host "host($shard.leader)" "${order[0]}" ;;
        follower) find_host "host($shard | [.replicas[].store] - [.leader] | first)" "${order[0]}" ;;
        meta-leader) meta_leader "${order[0]}" ;;
        all) REPLY=$(members) ;;
    esac
    echo "$REPLY"
}

# kill_during_split SHARD ROLE MS: starts the split of SHARD, sends SIGKILL to the nodes that have ROLE in it, and
# restarts them after MS. The delay before the kill varies, so that it hits different stages of the split.
kill_during_split() {
    local victims victim pids=() delay_ms=$(($3 % 4 * ($3 % 40)))
    victims=$(split_victims "$1" "$2" | xargs)
    await "$(settle_seconds)" "the split of $1" try_command shard split "$1" --no-wait --timeout 20s || return 1
    sleep_ms "$delay_ms"
    for victim in $victims; do with_host_lock "$victim" crash "$victim" "$3" 3>&- & pids+=($!); done
    record "split: $1; h${victims// / h} ($2) killed $delay_ms ms later, restarted after $3 ms"
    wait "${pids[@]}"
}
