# Generates a round's configuration, membership changes and fault schedule from its seed. Sourced by `run`.

all_scenarios=' replace evict resize wipe split lasting rollout reboot full starve upgrade '
# The order matters: changing it changes the schedule of every seed.
all_faults=(minority isolate-leader isolate-meta no-majority one-way partial flap loss client
    pause pause-leader kill kill-leader kill-all power power-all disk-full)
disk_faults=' power power-all disk-full '

has_scenario() { [[ " ${scenarios//,/ } " == *" $1 "* ]]; }

check_names() {
    local name known=" ${all_faults[*]} all none "
    for name in ${selected_faults//,/ }; do
        [[ $known == *" $name "* ]] || die "unknown fault $name; see --help"
    done
    for name in ${cases//,/ }; do
        [[ " ${all_cases[*]} " == *" $name "* ]] || die "unknown case $name; see --help"
    done
    [ -n "${scenarios//[, ]/}" ] || die "--scenario needs a name; see --help"
    for name in ${scenarios//,/ }; do
        [[ $all_scenarios == *" $name "* ]] || die "unknown scenario $name; see --help"
    done
}

# random_between LOW HIGH: sets REPLY to a number from LOW to HIGH inclusive. It must not run in a subshell, which
# would not advance this shell's seeded generator.
random_between() { REPLY=$(($1 + RANDOM % ($2 - $1 + 1))); }
# random_of VALUE..: sets REPLY to one of the values.
random_of() { random_between 1 $#; REPLY=${!REPLY}; }

# Sets all parameters of a round from `scenario` and `round_seed`.
generate_plan() {
    RANDOM=$round_seed
    random_between 0 99 # Discard the first number, which is similar for adjacent seeds.
    random_of glommio epoll; io_backend=$REPLY
    random_of xfs ext4; fs=$REPLY
    random_of 1 2; stores=${requested_stores:-$REPLY}
    random_of 1 4 16; memtable_mib=$REPLY
    random_of 4 32; wal_retention_mib=$REPLY
    # With 3 s, the longer faults make nodes dead, and the nodes then return during their evacuation.
    random_of 3s 10m; replace_after=$REPLY
    plan_membership
    plan_faults
    plan_programs
    [ "$scenario" != starve ] || plan_starvation
}

# Sets the programs that found the cluster and run the loads, the library that the nodes preload, and the loads that
# record a history.
plan_programs() {
    load_bin=$bin
    preload=''
    recorded_loads=(hot cold cas counter lock ${transactions:+lists})
    if [ "$scenario" = upgrade ]; then
        load_bin=$old_bin
        recorded_loads+=(proxy new)
    fi
}

# Sets the number of founding `nodes` and of `hosts`, and the parameters of the scenarios.
plan_membership() {
    local i roles=(source destination meta-leader sender) store_damages=(store wal manifest)
    replicas=3 shards=8 move_rate=16MiB
    case $scenario in
        replace | evict)
            random_of 3 3 5; nodes=${requested_nodes:-$REPLY} hosts=$((nodes + 1))
            move_rate=576KiB # The moves then last for most of the faults.
            random_of 3 5; [ "$nodes" != 5 ] || replicas=$REPLY ;;
        lasting)
            nodes=${requested_nodes:-3} hosts=$nodes replace_after=10m
            [ "$lasting_case" != wrong-address ] || hosts=$((nodes + 1)) ;;
        rollout | full | starve | upgrade) nodes=3 hosts=3 ;;
        reboot) nodes=3 hosts=3 stores=1 wal_retention_mib=4 ;;
        resize) nodes=3 hosts=5 ;;
        wipe) random_of 3 3 4; nodes=${requested_nodes:-$REPLY} hosts=$nodes ;;
        split)
            random_of 3 3 4; nodes=${requested_nodes:-$REPLY} hosts=$nodes shards=1
            roles=(leader follower meta-leader all) ;;
    esac
    order=()
    for ((i = 0; i < hosts; i++)); do random_between 0 "$i"; order[i]=${order[REPLY]:-} order[REPLY]=$((i + 1)); done
    random_between 500 2000; join_ms=$REPLY
    random_between 0 4000; drain_ms=$((join_ms + REPLY))
    for i in 0 1; do
        random_between 200 1500; down_ms[i]=$REPLY
        random_of 0 1; aims_at_meta[i]=$REPLY
    done
    # These rotate with the seed, so that a few consecutive rounds cover all cases.
    kill_roles=("${roles[round_seed % 4]}" "${roles[(round_seed + 1 + round_seed / 4 % 3) % 4]}")
    damages=(node node)
    damages[round_seed % 2]=${store_damages[round_seed % 3]}
}

# Sets `plan`. Each element is `start_ms fault first second duration_ms`; `first` and `second` select two members.
plan_faults() {
    local fault at ms first second choice=() wanted=$selected_faults last=$((seconds * 1000))
    [ -n "$wanted" ] || wanted=$([[ $scenario =~ ^(replace|evict|split)$ ]] && echo all || echo none)
    for fault in "${all_faults[@]}"; do
        [[ ",$wanted," == *,all,* || ",$wanted," == *",$fault,"* ]] || continue
        [ -z "$disks" ] && [[ $disk_faults == *" $fault "* ]] && continue
        choice+=("$fault")
    done
    plan=()
    [ ${#choice[@]} -gt 0 ] || return 0
    random_between 500 1200; at=$REPLY
    while [ "$at" -lt $((last - 1000)) ]; do
        random_of "${choice[@]}"; fault=$REPLY
        random_between 0 59; first=$REPLY
        random_between 0 59; second=$REPLY
        random_between 400 3000; ms=$REPLY
        # A full disk needs time to have an effect, and a node needs 3 s of silence to be replaced.
        random_between 0 4
        [ "$fault" != disk-full ] && [ "$REPLY" != 0 ] || ms=$((ms + 2500))
        [ $((at + ms)) -le "$last" ] || ms=$((last - at))
        plan+=("$at $fault $first $second $ms")
        # With probability 1/3, the next fault is scheduled from the midpoint of this one, so that they can overlap.
        random_between 0 2
        [ "$REPLY" = 0 ] && at=$((at + ms / 2)) || at=$((at + ms))
        random_between 100 900; at=$((at + REPLY))
    done
}
