# Node management: configuration, processes and disks. Sourced by `run`.
#
# A *host* is a network namespace with a disk. The hosts are h1, h2, ..., and each node has the name of its host. The
# node IDs n1, n2, ... differ from these, because a wiped host gets a new ID. `$dir` is the round's directory. It holds
# the state that the concurrent subshells of a round share: PIDs, locks and the set of members.

all_hosts() { seq 1 "$hosts"; }
log_path() { echo "$dir/h$1.log"; }
node_pid() { cat "$dir/h$1.pid" 2>/dev/null; }
is_running() { local pid; pid=$(node_pid "$1") && [ -n "$pid" ] && kill -0 "$pid" 2>/dev/null; }

# A *member* is a host whose node has been started and has not been removed.
is_member() { [ -e "$dir/h$1.member" ]; }
members() { local i; for i in $(all_hosts); do ! is_member "$i" || echo "$i"; done; }

# A fault or a scenario holds a host's lock while it stops the host's process or changes its disk.
try_lock() { mkdir "$dir/h$1.lock" 2>/dev/null; }
lock() { until try_lock "$1"; do sleep 0.05; done; }
unlock() { rmdir "$dir/h$1.lock"; }

# retry SECONDS COMMAND..: repeats COMMAND until it succeeds. Returns 1 after SECONDS.
retry() {
    local deadline=$((SECONDS + $1 + 1)); shift
    until "$@"; do
        [ "$SECONDS" -lt "$deadline" ] || return 1
        sleep "${retry_pause:-0.2}"
    done
}

# node_create HOST: writes the node's configuration and creates its file system. The founders are the seeds.
node_create() {
    mkdir -p "$dir/h$1"
    node_install "$1" "$bin"
    [ -z "$disks" ] || disk_create "$fs" "$dir/h$1.img" "$dir/h$1"
    cat >"$dir/h$1.toml" <<TOML
name = "h$1"
seeds = [$(seq -f '"h%g:7400"' -s , 1 "$nodes")]
data_dir = "$dir/h$1/data"
listen = "0.0.0.0:7400"
advertise = "h$1:7400"
$(security_settings)
stores = $stores
cores = 1
pin = "none"
io_backend = "$io_backend"
memory = "256MiB"
[store]
memtable_mib = $memtable_mib
segment_mib = 4
wal_retention_mib = $wal_retention_mib
TOML
    # Outages are measured with the default timers.
    [ "$scenario" = lasting ] || printf '%s\n' '[gossip]' 'interval_ms = 100' >>"$dir/h$1.toml"
}

# node_install HOST DIRECTORY: selects the programs with which the host's node starts from now on.
node_install() { echo "$2" >"$dir/h$1.bin"; }

node_start() {
    local command=("$(<"$dir/h$1.bin")/kvnode" --config "$dir/h$1.toml")
    [ -z "${preload:-}" ] || command=(env "LD_PRELOAD=$preload" "PAUSE_FILE=$dir/h$1.pause" "${command[@]}")
    # Call nsenter directly: `in_net` would run in a subshell, and `$!` would not be the node's PID.
    nsenter --net="/run/netns/h$1" "${command[@]}" >>"$(log_path "$1")" 2>&1 </dev/null 3>&- &
    echo $! >"$dir/h$1.pid"
    disown
}

# node_join HOST: starts the host's node for the first time.
node_join() { node_start "$1"; : >"$dir/h$1.member"; }

has_exited() { ! is_running "$1"; }
# wait_for_exit HOST SECONDS: waits for the node's process to exit. Returns 1 on timeout.
wait_for_exit() { retry_pause=0.02 retry "$2" has_exited "$1"; }

node_kill() { node_signal "$1" KILL; wait_for_exit "$1" 10; }
node_signal() { kill "-$2" "$(node_pid "$1")" 2>/dev/null || true; }

# node_stop HOST: shuts a node down gracefully. It must be running, and must exit within twice its own limit of 10 s.
node_stop() {
    is_running "$1" || record "finding: h$1 exited: $(tail -n 1 "$(log_path "$1")")"
    node_signal "$1" TERM
    wait_for_exit "$1" 20 && return 0
    record "finding: did not exit on SIGTERM: h$1"
    node_kill "$1"
}

# power_off HOST DIGITS: simulates power loss. It shuts the file system down without syncing, and kills the node
# 0.DIGITS seconds later. The file system replays its journal when `power_on` mounts it again.
power_off() { xfs_io -x -c shutdown "$dir/h$1"; sleep "0.$2"; node_kill "$1"; }
power_on() {
    retry_pause=0.05 retry 5 umount "$dir/h$1" 2>"$dir/h$1.umount" ||
        { record "cannot unmount the disk of h$1"; return 1; }
    mount -o loop "$dir/h$1.img" "$dir/h$1"
    node_start "$1"
}

# disk_fill HOST: fills the host's file system completely. `disk_free` removes the filler files.
disk_fill() {
    local count=0
    # Each file starts again from the largest size, because the node may free megabytes meanwhile.
    while add_filler "$dir/h$1/filler-$((count += 1))"; do :; done
}
add_filler() {
    local size
    for size in 64M 16M 4M 1M 256K 64K 4K; do ! fallocate -l "$size" "$1-$size" 2>/dev/null || return 0; done
    return 1
}
disk_free() { rm -f "$dir/h$1"/filler-*; }

# Stops all nodes and unmounts their disks. A node that does not exit within 8 s of SIGTERM fails the round.
stop_nodes() {
    local i stuck=''
    for i in $(all_hosts); do node_signal "$i" CONT; node_signal "$i" TERM; done
    for i in $(all_hosts); do wait_for_exit "$i" 8 || { stuck+=" h$i"; node_kill "$i"; }; done
    [ -z "$stuck" ] || record "finding: did not exit on SIGTERM:$stuck"
    for i in $(all_hosts); do
        [ -z "$disks" ] || umount "$dir/h$i" 2>/dev/null || umount -l "$dir/h$i" || true
    done
}
