# The random faults. Sourced by `run`.
#
# Each `fault_NAME HOST OTHER_HOST MS` function injects a fault, waits for about MS milliseconds, and heals the fault.
# Network faults also apply to the hosts whose nodes have not joined yet or have been removed.

sleep_ms() { sleep "$(($1 / 1000)).$(printf %03d $(($1 % 1000)))"; }

# sleep_until MS: waits until the load has run for MS milliseconds.
sleep_until() {
    local ms=$(($1 - (${EPOCHREALTIME//[!0-9]/} - load_start_us) / 1000))
    [ "$ms" -le 0 ] || sleep_ms "$ms"
}

# record TEXT: appends a line to the round's event log, with the time since the load started. A line that contains
# `finding:` fails the round.
record() {
    local now=${EPOCHREALTIME//[!0-9]/}
    local ms=$(((now - load_start_us) / 1000))
    printf '%4d.%d s  %s\n' $((ms / 1000)) $((ms % 1000 / 100)) "$*" >>"$dir/events.txt"
}

# Injects the faults in `plan` at their scheduled times, and returns when the last one has healed.
inject_faults() {
    local line at fault first second ms live
    for line in ${plan[@]+"${plan[@]}"}; do
        read -r at fault first second ms <<<"$line"
        sleep_until "$at"
        # The members change during the round, so the plan holds two numbers that select distinct members now.
        mapfile -t live < <(members)
        first=$((first % ${#live[@]}))
        second=$(((first + 1 + second % (${#live[@]} - 1)) % ${#live[@]}))
        "fault_${fault//-/_}" "${live[first]}" "${live[second]}" "$ms" 3>&- &
    done
    wait
}

# with_host_lock HOST COMMAND..: runs COMMAND unless HOST already has a process or disk fault, or has left the cluster.
with_host_lock() {
    local i=$1; shift
    try_lock "$i" || { record "  (no effect: h$i already has a fault)"; return 0; }
    ! is_member "$i" || "$@" || record "finding: cannot heal the fault on h$i"
    unlock "$i"
}

# other_hosts HOST..: prints all hosts except the given ones.
other_hosts() { local i; for i in $(all_hosts); do [[ " $* " == *" $i "* ]] || echo "$i"; done; }

# partition MS HOST..: separates the given hosts from all other hosts for MS milliseconds.
partition() {
    local ms=$1; shift
    cut_links "$*" "$(other_hosts "$@")"; sleep_ms "$ms"; heal_network
}

fault_minority() {
    local side="$1"
    [ "$(members | wc -l)" -lt 5 ] || side="$1 $2"
    record "minority: h${side// / h} partitioned from the other nodes for $3 ms"
    # shellcheck disable=SC2086
    partition "$3" $side
}

fault_isolate_leader() {
    busiest_leader "$1"
    record "isolate-leader: h$REPLY, which leads the most shards, isolated from the other nodes for $3 ms"
    partition "$3" "$REPLY"
}

fault_isolate_meta() {
    meta_leader "$1"
    record "isolate-meta: h$REPLY, which leads the meta group, isolated from the other nodes for $3 ms"
    partition "$3" "$REPLY"
}

# shellcheck disable=SC2046
fault_no_majority() {
    local i
    record "no-majority: all nodes isolated from each other for $3 ms"
    for i in $(all_hosts); do block_from "$i" $(other_hosts "$i"); done
    sleep_ms "$3"; heal_network
}

# shellcheck disable=SC2046
fault_one_way() {
    local i
    if [ $(($3 % 2)) = 0 ]; then
        record "one-way: packets from h$1 to the other nodes dropped for $3 ms"
        for i in $(other_hosts "$1"); do block_from "$i" "$1"; done
    else
        record "one-way: packets from the other nodes to h$1 dropped for $3 ms"
        block_from "$1" $(other_hosts "$1")
    fi
    sleep_ms "$3"; heal_network
}

fault_partial() {
    record "partial: only the link between h$1 and h$2 is down for $3 ms"
    cut_links "$1" "$2"; sleep_ms "$3"; heal_network
}

fault_flap() {
    local left=$3 step
    record "flap: the link between h$1 and h$2 toggles every 100-500 ms for $3 ms"
    while [ "$left" -gt 0 ]; do
        step=$((100 + left % 400))
        cut_links "$1" "$2"; sleep_ms "$step"; heal_network; sleep_ms "$step"
        left=$((left - 2 * step))
    done
}

fault_loss() {
    local i percent=$((2 + $3 % 29))
    record "loss: every node drops $percent% of incoming packets for $3 ms"
    for i in $(all_hosts); do drop_packets "h$i" "numgen random mod 100 < $percent"; done
    sleep_ms "$3"; heal_network
}

fault_client() {
    record "client: the link between h$1 and the client is down for $3 ms"
    drop_packets "h$1" "ip saddr $client_ip"; drop_packets client "ip saddr $subnet.$1"
    sleep_ms "$3"; heal_network
}

pause() { node_signal "$1" STOP; sleep_ms "$2"; node_signal "$1" CONT; }
fault_pause() { record "pause: h$1 stopped for $3 ms"; with_host_lock "$1" pause "$1" "$3"; }
fault_pause_leader() {
    busiest_leader "$1"
    record "pause-leader: h$REPLY stopped for $3 ms"
    with_host_lock "$REPLY" pause "$REPLY" "$3"
}

crash() { node_kill "$1"; sleep_ms "$2"; node_start "$1"; }
fault_kill() { record "kill: h$1 killed, restarted after $3 ms"; with_host_lock "$1" crash "$1" "$3"; }
fault_kill_leader() {
    busiest_leader "$1"
    record "kill-leader: h$REPLY killed, restarted after $3 ms"
    with_host_lock "$REPLY" crash "$REPLY" "$3"
}

# on_all_members FUNCTION OFFSET MS: runs `FUNCTION HOST MS` on all members at once, with times spread up to MS.
on_all_members() {
    local i
    for i in $(members); do with_host_lock "$i" "$1" "$i" $(($3 * ((i + $2) % hosts + 1) / hosts)) & done
    wait
}
fault_kill_all() {
    record "kill-all: every node killed, restarted one by one within $3 ms"
    on_all_members crash "$1" "$3"
}

power_cycle() { power_off "$1" "$(($2 % 3))$(($2 % 10))"; sleep_ms "$2"; power_on "$1"; }
fault_power() { record "power: h$1 loses power, restarted after $3 ms"; with_host_lock "$1" power_cycle "$1" "$3"; }
fault_power_all() {
    record "power-all: every node loses power, restarted one by one within $3 ms"
    on_all_members power_cycle "$1" "$3"
}

fill_disk_and_recover() { disk_fill "$1"; sleep_ms "$2"; disk_free "$1"; }
fault_disk_full() {
    record "disk-full: the disk of h$1 is full for $3 ms"
    with_host_lock "$1" fill_disk_and_recover "$1" "$3"
}
