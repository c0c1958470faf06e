# The scenario `lasting`: one fault stays, and light loads measure for how long it stops a key. Sourced by `run`.
#
# Each case has a round of its own, so that no case meets a node that an earlier one has demoted. A case runs the
# function `case_NAME`, or else `one_faulty_node` with the fault of its name. README.md lists the checks.

all_cases=(kill freeze slow-disk full-disk loss mtu narrow-link frozen-disk slow-cpu
    idle-mtu all-mtu slow-disks stalled-disks wrong-address)
outage_ms_max=5000
short_timeout_ms=3000

# The faults. Each `lasting_NAME HOST..` function keeps its fault until the file `heal` exists.

wait_for_heal() { : >"$dir/injected"; until [ -e "$dir/heal" ]; do sleep 0.1; done; }

lasting_kill() { node_kill "$1"; wait_for_heal; node_start "$1"; }
lasting_wipe() { node_kill "$1"; rm -r "$dir/h$1/data"; node_start "$1"; wait_for_heal; }
lasting_freeze() { node_signal "$1" STOP; wait_for_heal; node_signal "$1" CONT; }
lasting_full_disk() { disk_fill "$1"; wait_for_heal; disk_free "$1"; }
lasting_narrow_link() {
    shape_link "h$1" 300kbit && wait_for_heal
    # This drops the queued packets, so the connections must recover from long retransmission timeouts.
    in_net "h$1" tc qdisc del dev eth0 root
    in_net hub tc qdisc del dev "h$1" root
}
lasting_loss() { filter_links 'numgen random mod 100 < 30' "$1"; }
lasting_mtu() { filter_links 'meta length > 1400' "$@"; }

# filter_links MATCH HOST..: drops the matching packets to and from the hosts, also those of the clients.
filter_links() {
    local i other
    for i in "${@:2}"; do
        drop_packets "h$i" "$1"
        drop_packets client "ip saddr $subnet.$i $1"
        for other in $(other_hosts "${@:2}"); do drop_packets "h$other" "ip saddr $subnet.$i $1"; done
    done
    wait_for_heal; heal_network
}

lasting_frozen_disk() {
    local i
    for i; do fsfreeze -f "$dir/h$i" & done
    wait; wait_for_heal
    for i; do fsfreeze -u "$dir/h$i"; done
}

lasting_slow_cpu() {
    local pid
    pid=$(node_pid "$1")
    : >"$dir/injected"
    until [ -e "$dir/heal" ]; do kill -STOP "$pid"; sleep 0.11; kill -CONT "$pid"; sleep 0.012; done
}

# limit_writes COUNT HOST..: limits each host's own loop disk to COUNT writes per second, or lifts the limit with 0.
write_limits=/sys/fs/cgroup/blkio/blkio.throttle.write_iops_device
limit_writes() { local i; for i in "${@:2}"; do echo "$(mountpoint -d "$dir/h$i") $1" >"$write_limits"; done; }
lasting_slow_disk() {
    trap 'limit_writes 0 $(all_hosts)' EXIT
    limit_writes $((${writes_per_store:-1} * stores)) "$@"; wait_for_heal
}

# inject FAULT HOST..: starts a fault, which lasts until `heal`. The round's time restarts from 0.
inject() {
    local name
    load_start_us=${EPOCHREALTIME//[!0-9]/}
    for name in strong eventual strong3s event3s; do fault_second[$name]=$(seconds_run "$name"); done
    "lasting_${1//-/_}" "${@:2}" 3>&- & injector=$!
    retry_pause=0.02 await 10 "the fault" test -e "$dir/injected" && record "$1:$(printf ' h%s' "${@:2}")"
}
heal() { : >"$dir/heal"; [ -z "$injector" ] || { wait "$injector"; record healed; }; injector=''; }

# The loads

# light_load NAME RATE TIMEOUT_MS ARGUMENT..: gets and puts in an open loop, so that a stopped key delays no other.
light_load() {
    bench "$1" load mixed --keys 64 --value-bytes "${value_bytes:-3000}" --reads-percent 50 --rate "$2" \
        --timeout-ms "$3" --warmup 0 --seconds 500 --stop-file "$dir/stop" --per-second "${@:4}" &
    load_pids+=($!)
}
seconds_run() { grep -cs ' s  mixed' "$dir/$1.log"; }

# The calls of `strong` and `eventual` outwait an outage, so the longest call measures it. Those of the other two loads
# give up early, and their clients must find the sound nodes nevertheless.
start_light_loads() {
    local name
    light_load strong 16 20000 --history "$dir/strong.jsonl"
    light_load eventual 16 20000 --keyspace lww
    light_load strong3s 8 "$short_timeout_ms"
    light_load event3s 8 "$short_timeout_ms" --keyspace lww
    for name in strong eventual strong3s event3s; do
        await 30 "the $name load" seconds_run "$name" >/dev/null || return 1
    done
}

# check_light_loads: ends the loads, checks them, and adds a row to the table of outages.
check_light_loads() {
    local name ms failed row=()
    stop_loads
    for name in strong eventual; do
        ms=$(jq '[.phases[].latency_us.max] | max / 1000 | round' "$dir/$name.json")
        # A coordinator may miss its quorum until it has noticed its fault. Such a write takes about 1 s, so all have
        # ended in time if no later call is nearly that slow.
        failed=$(jq --argjson from $((${fault_second[$name]} + 1 + outage_ms_max / 1000)) '
            any(.phases[1].per_second[$from:][]; .max_us > 900000) as $is_late
            | [.phases[] | .errors[], (.underreplicated | select($is_late))] | add' "$dir/$name.json")
        [ "$ms" -le "$outage_ms_max" ] || record "finding: a call of the $name load took $ms ms"
        [ "$failed" = 0 ] || record "finding: $failed calls of the $name load failed or missed their quorum"
        row+=("$ms")
    done
    for name in strong3s event3s; do
        # A call counts for the second in which it ends.
        local from=$((${fault_second[$name]} + 1 + (outage_ms_max + short_timeout_ms) / 1000))
        failed=$(jq "[.phases[1].per_second[$from:][].errors] | add + 0" "$dir/$name.json")
        [ "$failed" = 0 ] || record "finding: $failed calls of the $name load failed after the first $outage_ms_max ms"
    done
    printf '| %-13s | %10s | %12s |\n' "$lasting_case" "${row[@]}" >>"$tmp/outages.txt"
    check_history strong
}

# The cases

# metric HOST PATTERN: prints the sum of the matching metrics. It asks over loopback, which no fault affects.
metric() {
    in_net "h$1" curl -fsS --noproxy '*' --max-time 5 http://127.0.0.1:7400/metrics |
        awk "/^ringkv_$2/"' { sum += $NF } END { if (NR) print sum + 0 }'
}
is_positive() { [[ $(metric "$@") == [1-9]* ]]; }
leads_nothing() { [ "$(metric "$1" 'raft_leaders[ {]')" = 0 ]; }

# Sets `victim` to a host that leads strong keys of the loads, and coordinates eventual ones.
find_victim() {
    busiest_leader 1
    for victim in "$REPLY" "${order[@]}"; do
        is_positive "$victim" 'keyspace_keys.*"default".*"write"' &&
            is_positive "$victim" 'keyspace_keys.*"lww".*"write"' && return
    done
}

status_names() {
    local causes
    causes=$(query_status "[.problems[] | select(any(.stores[]; host(.) == $1)).cause] | unique | join(\", \")")
    [ -n "$causes" ] && record "  the status reports for h$1: $causes"
}

# watch_leaders SECONDS: until that time, no leader may return to the victim after the first 5 s. All must leave it.
watch_leaders() {
    local leaders=() won='raft_elections_total.*"won"' won_before
    sleep_until "$outage_ms_max"
    won_before=$(metric "$victim" "$won")
    while [ "${#leaders[@]}" -lt $(($1 - 5)) ]; do
        leaders+=("$(metric "$victim" 'raft_leaders[ {]')")
        sleep_until $((outage_ms_max + 1000 * ${#leaders[@]}))
    done
    record "  leaders on h$victim, each second from 5 s on: ${leaders[*]}"
    [ "$(metric "$victim" "$won")" = "$won_before" ] || record "finding: a leader has returned to h$victim"
    leads_nothing "$victim" || record "finding: h$victim still leads"
}

# Each kvctl is a new client, which has the frozen node among its seeds.
check_first_calls() {
    local n call
    for n in $(seq 1 6); do
        for call in "put first$n 1" "get first$n" "put first$n 1 --keyspace lww"; do
            # shellcheck disable=SC2086
            kvctl $call --timeout-ms 500 >"$dir/first.log" 2>&1 ||
                record "finding: a new client cannot $call within 500 ms: $(head -n 1 "$dir/first.log")"
        done
    done
}

one_faulty_node() {
    start_light_loads && await 5 "a node that serves both kinds of keys" find_victim || return 1
    inject "$lasting_case" "$victim" || return 1
    case $lasting_case in
        kill) sleep 11 ;;
        freeze) sleep 20; check_first_calls ;;
        # A node without leaders shows less of these faults, so they must outlast its first demotion.
        loss | slow-cpu) watch_leaders 35 ;;
        narrow-link) watch_leaders 15 ;;
        *) watch_leaders 11 ;;
    esac
    await 5 "a status that names h$victim" status_names "$victim"
    check_light_loads
}

# No call reveals the fault, so the probes of the links must find it.
case_idle_mtu() {
    probe 10000 || record "finding: cannot write the keys: $(tail -n 1 "$dir/probe.log")"
    busiest_leader 1; victim=$REPLY
    sleep 2
    inject mtu "$victim" || return 1
    sleep_until "$outage_ms_max"
    leads_nothing "$victim" || record "finding: h$victim still leads"
    is_positive "$victim" 'conditions.*link stalled' || record "finding: h$victim reports no stalled link"
    bench probe verify --keys 32 --value-bytes 3000 --timeout-ms "$short_timeout_ms" ||
        record "finding: a new client cannot read the keys: $(tail -n 1 "$dir/probe.log")"
    await 5 "a status that names h$victim" status_names "$victim"
}

case_all_mtu() {
    value_bytes=32 start_light_loads && inject mtu "${order[@]}" || return 1
    sleep 15
    is_positive 1 'conditions.*link stalled' || record "finding: h1 reports no stalled link"
    # At its end, kvbench fetches the map, which needs a large packet.
    heal
    check_light_loads
}

# No node is better than another, so the calls may take several slow commits.
case_slow_disks() {
    start_light_loads && writes_per_store=4 inject slow-disk "${order[@]}" || return 1
    sleep 12
    outage_ms_max=10000 check_light_loads
    jq -e '.phases[1].latency_us.p90 > 100000' "$dir/strong.json" >/dev/null || record "finding: no disk was slow"
}

# All disks stall for 3 s, and the client of a snapshot dies while it holds the writes.
case_stalled_disks() {
    local code=0
    busiest_leader 1; victim=$REPLY
    start_light_loads && inject frozen-disk "${order[@]}" || return 1
    sleep 2
    in_net client timeout --foreground -s KILL 1 "$bin/kvctl" scan --snapshot --seeds "$(seeds)" \
        >"$dir/scan.log" 2>&1 || code=$?
    heal
    [ "$code" = 137 ] || record "finding: the scan has ended before its kill: $(tail -n 1 "$dir/scan.log")"
    sleep 7
    is_positive "$victim" holds_total || record "finding: the snapshot has held no shard of h$victim"
    check_light_loads
}

# A node joins with an address that leads nowhere. The repairs of a wiped node must avoid it.
case_wrong_address() {
    local old_id
    is_listed() { [[ $(kvctl node list --timeout-ms 1000 2>&1) == *$subnet.99:7400* ]]; }
    has_status() { [ "$(query_status "$1")" = true ]; }
    start_light_loads || return 1
    sed -i "/^advertise/s/h$hosts/$subnet.99/" "$dir/h$hosts.toml"
    join "$hosts"
    await 30 "the join of h$hosts" is_listed || return 1
    sleep 5
    old_id=$(node_id 3)
    inject wipe 3 && await 20 "a new ID for h3" has_new_id 3 "$old_id" &&
        await 60 "the repair of h3" has_status "all(.nodes[] | select(.node == $old_id); .replicas == 0)" &&
        record "  the replicas of h3 are rebuilt"
    has_status ".nodes[] | select(.name == \"h$hosts\").replicas == 0" || record "finding: h$hosts has got replicas"
    check_light_loads
    sed -i "/^advertise/s/$subnet.99/h$hosts/" "$dir/h$hosts.toml"
    crash "$hosts" 0
}

# Runs `lasting_case` on the new cluster of a round.
run_case() {
    local steps=case_${lasting_case//-/_} victim injector='' load_pids=()
    local -A fault_second=()
    declare -F "$steps" >/dev/null || steps=one_faulty_node
    base_load load || { record "finding: cannot write the base keys: $(tail -n 1 "$dir/base.log")"; return; }
    "$steps" || { heal; stop_loads; }
    heal
    await_settled "the fault"
    base_load verify || record "finding: base keys are lost or unreadable: $(tail -n 1 "$dir/base.log")"
    check_processes
}

# Runs the rounds of each selected case, and prints the table of outages.
run_lasting() {
    local lasting_case failed=() eventual_shards=8
    printf '%s\n' '| Case          | Strong, ms | Eventual, ms |' '|---|--:|--:|' >"$tmp/outages.txt"
    for lasting_case in ${cases//,/ }; do
        if [[ $lasting_case == *disk* && -z $disks ]] || [[ $lasting_case == slow-disk* && ! -w $write_limits ]]; then
            say "(skipped: this machine does not allow $lasting_case)"
        else
            run_rounds || failed+=("$lasting_case")
        fi
    done
    say $'\n'"The longest wait for a key:"$'\n\n'"$(<"$tmp/outages.txt")"$'\n'
    say "chaos: lasting: failed cases: ${failed[*]:-none}; $SECONDS s"
    [ ${#failed[@]} = 0 ]
}
