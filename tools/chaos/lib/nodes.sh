# Node management: configuration, processes, disks and status queries. Sourced by `run`.
# `$dir` is the round's directory.

log_path() { echo "$dir/n$1.log"; }
node_pid() { cat "$dir/n$1.pid" 2>/dev/null; }
is_running() { local pid; pid=$(node_pid "$1") && [ -n "$pid" ] && kill -0 "$pid" 2>/dev/null; }

# node_create NODE: writes the node's configuration and creates its file system.
node_create() {
    local i=$1 m
    mkdir -p "$dir/n$i"
    [ -z "$disks" ] || disk_create "$fs" "$dir/n$i.img" "$dir/n$i"
    {
        printf 'node = %s\ndata_dir = "%s"\nlisten = "0.0.0.0:7400"\ninsecure = true\n' "$i" "$dir/n$i/data"
        printf 'stores = 1\ncores = 1\npin = "none"\nspin_us = 0\n'
        printf 'io_backend = "%s"\ncluster = "%032x"\n' "$io_backend" "$((round_seed + 1))"
        for m in $(seq 1 "$nodes"); do
            printf '[[member]]\nid = %s\naddress = "n%s:7400"\nstores = 1\n' "$m" "$m"
        done
        printf '[[pool]]\nid = 1\nreplicas = %s\nshard_bits = 3\n' "$replicas"
        printf '[[keyspace]]\nid = 1\nname = "default"\npool = 1\n'
        printf '[memory]\nmemtable_mib = %s\ncache_mib = 4\nsegment_mib = 4\n' "$memtable_mib"
        printf 'wal_retention_mib = %s\n' "$wal_retention_mib"
    } >"$dir/n$i.toml"
}

node_start() {
    # Call nsenter directly: `in_net` would run in a subshell, and `$!` would not be the node's PID.
    nsenter --net="/run/netns/n$1" "$bin/kvnode" --config "$dir/n$1.toml" >>"$(log_path "$1")" 2>&1 </dev/null 3>&- &
    echo $! >"$dir/n$1.pid"
    disown
}

# wait_for_exit NODE SECONDS: waits for the node's process to exit. Returns 1 on timeout.
wait_for_exit() {
    local deadline=$((SECONDS + $2 + 1))
    while is_running "$1"; do
        [ "$SECONDS" -lt "$deadline" ] || return 1
        sleep 0.02
    done
}

node_kill() { kill -KILL "$(node_pid "$1")" 2>/dev/null || true; wait_for_exit "$1" 10; }
node_signal() { kill "-$2" "$(node_pid "$1")" 2>/dev/null || true; }

# power_off NODE DIGITS: simulates power loss. It shuts the file system down without syncing, and kills the node
# 0.DIGITS seconds later. The file system replays its journal when `power_on` mounts it again.
power_off() { xfs_io -x -c shutdown "$dir/n$1"; sleep "0.$2"; node_kill "$1"; }
power_on() {
    local tries=0
    until umount "$dir/n$1" 2>"$dir/n$1.umount"; do
        [ $((tries += 1)) -lt 100 ] || { record "cannot unmount the disk of n$1"; return 1; }
        sleep 0.05
    done
    mount -o loop "$dir/n$1.img" "$dir/n$1"
    node_start "$1"
}

# disk_fill NODE: fills the node's file system completely. `disk_free` removes the filler files.
disk_fill() {
    local i=$1 size count=0
    for size in 64M 16M 4M 1M 256K 64K 4K; do
        while fallocate -l "$size" "$dir/n$i/filler-$((count += 1))" 2>/dev/null; do :; done
    done
}
disk_free() { rm -f "$dir/n$1"/filler-*; }

seeds() { seq -f "n%g:7400" -s , 1 "$nodes"; }

# cluster_status [TIMEOUT_MS]: prints the JSON of `kvctl status`. Fails unless the cluster is healthy.
cluster_status() {
    in_net client timeout 5 "$bin/kvctl" status --seeds "$(seeds)" --json --timeout-ms "${1:-1000}" 2>/dev/null
}

# busiest_leader FALLBACK: sets REPLY to the node that leads the most shards, or to FALLBACK if no store replies.
busiest_leader() {
    local most='.stores | max_by([.shards[] | select(.role == "leader")] | length) | .node'
    REPLY=$(cluster_status | jq -r "$most" 2>/dev/null) || true
    [[ $REPLY =~ ^[1-5]$ ]] || REPLY=$1
}

# Succeeds if all stores are healthy, every shard has one leader, and its replicas have applied all committed entries.
replicas_converged() {
    cluster_status 2000 | jq -e --argjson nodes "$nodes" '
        .stores | length == $nodes and all(.[]; .failed == null)
        and ([.[].shards[]] | group_by(.shard) | length > 0 and all(.[];
            ([.[] | select(.role == "leader")] | length) == 1
            and ([.[].applied] | unique | length) == 1 and all(.[]; .commit == .applied)))' >/dev/null 2>&1
}

# Stops all nodes and unmounts their disks. A node that does not exit within 8 s of SIGTERM fails the round.
stop_nodes() {
    local i stuck=''
    for i in $(seq 1 "$nodes"); do node_signal "$i" CONT; node_signal "$i" TERM; done
    for i in $(seq 1 "$nodes"); do wait_for_exit "$i" 8 || { stuck+=" n$i"; node_kill "$i"; }; done
    [ -z "$stuck" ] || record "finding: did not exit on SIGTERM:$stuck"
    for i in $(seq 1 "$nodes"); do
        [ -z "$disks" ] || umount "$dir/n$i" 2>/dev/null || umount -l "$dir/n$i" || true
    done
}
