# The faults. Sourced by `run`.
#
# Each `fault_NAME NODE OTHER_NODE MS` function injects a fault, waits for about MS milliseconds, and heals the fault.

sleep_ms() { sleep "$(($1 / 1000)).$(printf %03d $(($1 % 1000)))"; }

# record TEXT: appends a line to the round's event log, with the time since the load started. A line that contains
# `finding:` fails the round.
record() {
    local now=${EPOCHREALTIME//[!0-9]/}
    local ms=$(((now - load_start_us) / 1000))
    printf '%4d.%d s  %s\n' $((ms / 1000)) $((ms % 1000 / 100)) "$*" >>"$dir/faults.txt"
}

# with_node_lock NODE COMMAND..: runs COMMAND unless NODE already has a process or disk fault. The lock is a directory.
with_node_lock() {
    local i=$1; shift
    mkdir "$dir/busy-$i" 2>/dev/null || { record "  (skipped: n$i already has a fault)"; return 0; }
    "$@" || record "finding: cannot heal the fault on n$i"
    rmdir "$dir/busy-$i"
}

other_nodes() { seq 1 "$nodes" | grep -vx "$1"; }

# partition MS NODE..: separates the given nodes from all other nodes for MS milliseconds.
partition() {
    local ms=$1 a b; shift
    for a in "$@"; do for b in $(seq 1 "$nodes"); do [[ " $* " == *" $b "* ]] || cut_link "$a" "$b"; done; done
    sleep_ms "$ms"
    for a in "$@"; do for b in $(seq 1 "$nodes"); do [[ " $* " == *" $b "* ]] || heal_link "$a" "$b"; done; done
}

fault_minority() {
    local side="$1"
    [ "$nodes" = 3 ] || side="$1 $2"
    record "minority: n${side// / n} partitioned from the other nodes for $3 ms"
    # shellcheck disable=SC2086
    partition "$3" $side
}

fault_isolate_leader() {
    busiest_leader "$1"
    record "isolate-leader: n$REPLY, which leads the most shards, isolated from the other nodes for $3 ms"
    partition "$3" "$REPLY"
}

fault_no_majority() {
    local a b
    record "no-majority: all nodes isolated from each other for $3 ms"
    for a in $(seq 1 "$nodes"); do for b in $(seq $((a + 1)) "$nodes"); do cut_link "$a" "$b"; done; done
    sleep_ms "$3"
    for a in $(seq 1 "$nodes"); do for b in $(seq $((a + 1)) "$nodes"); do heal_link "$a" "$b"; done; done
}

fault_one_way() {
    local i
    if [ $(($3 % 2)) = 0 ]; then
        record "one-way: packets from n$1 to the other nodes dropped for $3 ms"
        for i in $(other_nodes "$1"); do block_from "n$i" "$subnet.$1"; done
        sleep_ms "$3"
        for i in $(other_nodes "$1"); do unblock_from "n$i" "$subnet.$1"; done
    else
        record "one-way: packets from the other nodes to n$1 dropped for $3 ms"
        for i in $(other_nodes "$1"); do block_from "n$1" "$subnet.$i"; done
        sleep_ms "$3"
        for i in $(other_nodes "$1"); do unblock_from "n$1" "$subnet.$i"; done
    fi
}

fault_partial() {
    record "partial: only the link between n$1 and n$2 is down for $3 ms"
    cut_link "$1" "$2"; sleep_ms "$3"; heal_link "$1" "$2"
}

fault_flap() {
    local left=$3 step
    record "flap: the link between n$1 and n$2 toggles every 100-500 ms for $3 ms"
    while [ "$left" -gt 0 ]; do
        step=$((100 + left % 400))
        cut_link "$1" "$2"; sleep_ms "$step"; heal_link "$1" "$2"; sleep_ms "$step"
        left=$((left - 2 * step))
    done
}

fault_loss() {
    local percent=$((2 + $3 % 29))
    record "loss: every node drops $percent% of incoming packets for $3 ms"
    set_packet_loss "$percent"; sleep_ms "$3"; set_packet_loss 0
}

fault_client() {
    record "client: the link between n$1 and the client is down for $3 ms"
    block_from "n$1" "$client_ip"; block_from client "$subnet.$1"
    sleep_ms "$3"
    unblock_from "n$1" "$client_ip"; unblock_from client "$subnet.$1"
}

pause() { node_signal "$1" STOP; sleep_ms "$2"; node_signal "$1" CONT; }
fault_pause() { record "pause: n$1 stopped for $3 ms"; with_node_lock "$1" pause "$1" "$3"; }
fault_pause_leader() {
    busiest_leader "$1"
    record "pause-leader: n$REPLY stopped for $3 ms"
    with_node_lock "$REPLY" pause "$REPLY" "$3"
}

crash() { node_kill "$1"; sleep_ms "$2"; node_start "$1"; }
fault_kill() { record "kill: n$1 killed, restarted after $3 ms"; with_node_lock "$1" crash "$1" "$3"; }
fault_kill_leader() {
    busiest_leader "$1"
    record "kill-leader: n$REPLY killed, restarted after $3 ms"
    with_node_lock "$REPLY" crash "$REPLY" "$3"
}
fault_kill_all() {
    local i
    record "kill-all: every node killed, restarted one by one within $3 ms"
    for i in $(seq 1 "$nodes"); do with_node_lock "$i" crash "$i" $(($3 * ((i + $1) % nodes + 1) / nodes)) & done
    wait
}

power_cycle() { power_off "$1" "$(($2 % 3))$(($2 % 10))"; sleep_ms "$2"; power_on "$1"; }
fault_power() { record "power: n$1 loses power, restarted after $3 ms"; with_node_lock "$1" power_cycle "$1" "$3"; }
fault_power_all() {
    local i
    record "power-all: every node loses power, restarted one by one within $3 ms"
    for i in $(seq 1 "$nodes"); do with_node_lock "$i" power_cycle "$i" $(($3 * ((i + $1) % nodes + 1) / nodes)) & done
    wait
}

fill_disk_and_recover() {
    disk_fill "$1"; sleep_ms "$2"; disk_free "$1"
    sleep_ms 500
    # A full disk is allowed to stop the store, but a restart must then recover it.
    local failed
    failed=$(cluster_status 2000 | jq -r ".stores[] | select(.node == $1) | .failed // empty" 2>/dev/null) || true
    if ! is_running "$1" || [ -n "$failed" ]; then
        record "  n$1 failed while its disk was full (${failed:-exited}); restarting it"
        node_kill "$1"; node_start "$1"
    fi
}
fault_disk_full() {
    record "disk-full: the disk of n$1 is full for $3 ms"
    with_node_lock "$1" fill_disk_and_recover "$1" "$3"
}
