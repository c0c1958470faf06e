# The scenario `starve`: nodes get too little CPU time, and must then recover by themselves. Sourced by `run`.
#
# Each kind of starvation has two functions. `starve_KIND` starves the hosts in `victims`, and `relieve_KIND` ends that.
# Neither sends a signal to a node, because a signal would wake a core that has lost its wake-up.

starvation_kinds=(pauses quota busy)

# The settings of pause.c. The first lets all timers of a core expire between any two of its system calls. The second
# hits every thread, but leaves a node enough time to stop and to start.
frequent_pauses='100 200 core-'
rare_pauses='3 200'

# A node may run for 4% of the time. The long period makes it wait for longer than most of its timers.
quota_us=10000
quota_period_us=250000

busy_processes_per_cpu=24

# Consecutive seeds rotate through the kinds and the backends, and then through the number of victims.
plan_starvation() {
    local backends=(glommio epoll)
    io_backend=${backends[round_seed % 2]}
    starvation=${starvation_kinds[round_seed / 2 % 3]}
    victim_count=$((3 - round_seed / 6 % 2))
    [ "$starvation" != pauses ] || preload=$tmp/pause.so
}

build_pause_library() { cc -O1 -shared -fPIC -o "$tmp/pause.so" "$here/pause.c" || die "cannot compile pause.c"; }

set_pauses() {
    local i
    for i in "${victims[@]}"; do echo "$1" >"$dir/h$i.pause"; done
}

starve_pauses() { set_pauses "$frequent_pauses"; }

relieve_pauses() {
    local i
    for i in "${victims[@]}"; do
        rm "$dir/h$i.pause"
        [ -s "$dir/h$i.pause.count" ] || record "finding: no thread of h$i paused; is kvnode linked statically?"
    done
}

# Sets `own_cgroup`, and `cgroup_prefix` for the cgroups of the hosts. In cgroup v2, only the root may have both
# processes and children with a quota.
find_cgroups() {
    if [ -e /sys/fs/cgroup/cpu/cpu.cfs_quota_us ]; then
        own_cgroup=/sys/fs/cgroup/cpu$(sed -nE 's/^[0-9]+:cpu(,cpuacct)?://p' /proc/self/cgroup)
        cgroup_prefix=$own_cgroup/ringkv-${tmp##*/}
    else
        own_cgroup=/sys/fs/cgroup$(sed -n 's/^0:://p' /proc/self/cgroup)
        cgroup_prefix=/sys/fs/cgroup/ringkv-${tmp##*/}
    fi
}

# create_cgroup HOST: creates the host's cgroup with the quota. Fails if this machine does not allow that.
create_cgroup() {
    mkdir "$cgroup_prefix-h$1" && set_quota "$cgroup_prefix-h$1"
}

# set_quota DIRECTORY: gives a cgroup `quota_us` of CPU time in each `quota_period_us`.
set_quota() {
    if [ -e "$1/cpu.cfs_quota_us" ]; then
        echo "$quota_period_us" >"$1/cpu.cfs_period_us" && echo "$quota_us" >"$1/cpu.cfs_quota_us"
    else
        [ -e "$1/cpu.max" ] && echo "$quota_us $quota_period_us" >"$1/cpu.max"
    fi
}

enter_cgroup() { node_pid "$1" >"$cgroup_prefix-h$1/cgroup.procs"; }

# remove_cgroup DIRECTORY: moves the processes of a cgroup back to that of this script, and removes it.
remove_cgroup() {
    local pid
    for pid in $(<"$1/cgroup.procs"); do echo "$pid" >"$own_cgroup/cgroup.procs"; done
    rmdir "$1"
}

starve_quota() {
    local i
    find_cgroups
    for i in "${victims[@]}"; do
        create_cgroup "$i" 2>/dev/null || return 1
        enter_cgroup "$i" || return 1
    done
}

# Also runs when the script exits, because a cgroup outlives the namespaces.
relieve_quota() {
    local cgroup
    find_cgroups
    for cgroup in "$cgroup_prefix"-h*; do
        [ -d "$cgroup" ] || continue
        retry 5 remove_cgroup "$cgroup" 2>/dev/null || record "finding: cannot remove $cgroup"
    done
}

# The busy processes compete with all nodes, and with the clients.
starve_busy() {
    victims=("${order[@]}")
    busy_pids=()
    for _ in $(seq $((busy_processes_per_cpu * $(nproc)))); do
        while :; do :; done 3>&- &
        busy_pids+=($!)
    done
}

relieve_busy() {
    kill "${busy_pids[@]}"
    wait "${busy_pids[@]}" || true
}

# watch_liveness HOST: polls `/livez` until the file `recovered` exists. A slow node may miss the timeout, but it must
# never ask for a restart.
watch_liveness() {
    local answers=$dir/h$1.livez
    until [ -e "$dir/recovered" ]; do
        in_net client curl -s --noproxy '*' --max-time 5 -w '\n%{http_code}\n' "http://h$1:7400/livez" || true
        sleep 0.5
    done >"$answers"
    grep -qx 200 "$answers" || record "finding: /livez of h$1 never answered 200"
    ! grep -qx 503 "$answers" || record "finding: /livez of h$1 answered 503; see h$1.livez"
}

# restart_starved HOST: restarts a node, so that its shutdown and its start-up are starved too.
restart_starved() {
    [ "$starvation" != pauses ] || set_pauses "$rare_pauses"
    lock "$1"
    record "  h$1 gets SIGTERM"
    node_stop "$1"
    record "  h$1 starts"
    node_start "$1"
    [ "$starvation" != quota ] || enter_cgroup "$1" || record "finding: cannot limit the CPU time of h$1"
    unlock "$1"
}

# A majority can serve the calls without a sleeping core, so each node must also be ready.
await_recovery() {
    local i
    for i in $(members); do
        await "$(settle_seconds)" "the readiness of h$i" is_ready "$i" || return 1
    done
    await_settled "the starvation" || return 1
    probe 10000 || record "finding: writes fail after the starvation: $(tail -n 1 "$dir/probe.log")"
}

# At least 2 nodes starve, so that one of them gets no signal in the whole scenario.
scenario_starve() {
    local i watchers=() code=0
    local victims=("${order[@]:0:victim_count}")
    for i in $(members); do
        watch_liveness "$i" 3>&- &
        watchers+=($!)
    done
    sleep_until $((2000 + join_ms))
    if ! "starve_$starvation"; then
        record "(skipped: this machine does not allow the kind $starvation, so busy processes run instead)"
        "relieve_$starvation"
        starvation=busy
        starve_busy
    fi
    record "starve: $starvation, ${victims[*]/#/h}"
    sleep 5
    restart_starved "${victims[0]}"
    sleep 5
    "relieve_$starvation"
    record "  the starvation ends"
    await_recovery || code=1
    : >"$dir/recovered"
    wait "${watchers[@]}"
    # The round has failed already. On sleeping cores, the final reads of the loads would time out for minutes.
    [ "$code" = 0 ] || for i in $(members); do with_host_lock "$i" crash "$i" 0; done
    return "$code"
}
