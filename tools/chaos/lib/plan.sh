# Generates a round's configuration and fault schedule from its seed. Sourced by `run`.

# The order matters: changing it changes the schedule of every seed.
all_faults=(minority isolate-leader no-majority one-way partial flap loss client
    pause pause-leader kill kill-leader kill-all power power-all disk-full)
disk_faults=' power power-all disk-full '

check_fault_names() {
    local fault known=" ${all_faults[*]} none "
    for fault in ${selected_faults//,/ }; do
        [[ $known == *" $fault "* ]] || die "unknown fault $fault; see --help"
    done
}

# random_between LOW HIGH: sets REPLY to a number from LOW to HIGH inclusive. It must not run in a subshell, which
# would not advance this shell's seeded generator.
random_between() { REPLY=$(($1 + RANDOM % ($2 - $1 + 1))); }

# generate_plan NODES SEED: sets io_backend, fs, nodes, replicas, the memory sizes and `plan`. NODES may be empty.
# Each element of `plan` is `start_ms fault node other_node duration_ms`.
generate_plan() {
    local requested_nodes=$1 fault at ms
    RANDOM=$2
    random_between 0 99 # Discard the first number, which is similar for adjacent seeds.
    random_between 0 1; io_backend=$([ "$REPLY" = 0 ] && echo glommio || echo epoll)
    random_between 0 1; fs=$([ "$REPLY" = 0 ] && echo xfs || echo ext4)
    random_between 0 2; nodes=${requested_nodes:-$([ "$REPLY" = 0 ] && echo 5 || echo 3)}
    random_between 0 1; replicas=$([ "$nodes" = 5 ] && [ "$REPLY" = 0 ] && echo 5 || echo 3)
    random_between 0 2; memtable_mib=$((1 << (REPLY * 2)))
    random_between 0 1; wal_retention_mib=$((4 << (REPLY * 3)))
    local choice=()
    for fault in "${all_faults[@]}"; do
        [ -n "$selected_faults" ] && [[ ",$selected_faults," != *",$fault,"* ]] && continue
        [ -z "$disks" ] && [[ $disk_faults == *" $fault "* ]] && continue
        choice+=("$fault")
    done
    plan=()
    [ ${#choice[@]} -gt 0 ] || return 0
    random_between 500 1200; at=$REPLY
    # No fault starts in the last 5 s of the load, and none is scheduled to extend into the last 3.5 s.
    local last=$((seconds * 1000 - 5000))
    while [ "$at" -lt "$last" ]; do
        random_between 0 $((${#choice[@]} - 1)); fault=${choice[REPLY]}
        random_between 1 "$nodes"; local node=$REPLY
        random_between 1 $((nodes - 1)); local other=$(((node - 1 + REPLY) % nodes + 1))
        random_between 400 3000; ms=$REPLY
        [ "$fault" != disk-full ] || ms=$((ms + 2500))
        [ $((at + ms)) -le $((last + 1500)) ] || ms=$((last + 1500 - at))
        plan+=("$at $fault $node $other $ms")
        # With probability 1/3, the next fault is scheduled from the midpoint of this one, so that they can overlap.
        random_between 0 2
        [ "$REPLY" = 0 ] && at=$((at + ms / 2)) || at=$((at + ms))
        random_between 100 900; at=$((at + REPLY))
    done
}
