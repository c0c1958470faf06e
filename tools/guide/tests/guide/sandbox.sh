#!/usr/bin/env bash
# Prepares the namespaces of one page from inside, and then runs a command in an empty working directory.
#
# Usage: sandbox.sh DIRECTORY DIRECTORY_OF_BINARIES COMMAND..
set -e
dir=$1 bin=$2 root=$(realpath "$(dirname "$0")/../../../..")
shift 2
export PATH=$bin:$PATH:/usr/sbin:/sbin HOME=$dir/work TMPDIR=$dir/tmp USER=root NO_COLOR=1
unset RUST_LOG "${!RINGKV_@}" "${!XDG_@}" "${!http@}" "${!HTTP@}"

ip link set lo up
echo '127.0.0.1 localhost' >"$dir/hosts"
for i in 1 2 3 4 5; do
    ip address add 10.0.0.$i/32 dev lo
    echo "10.0.0.$i db$i" >>"$dir/hosts"
done
echo 'hosts: files' >"$dir/nsswitch.conf"
mkdir -p "$dir"/{work,tmp,lib}
for file in hosts nsswitch.conf; do mount --bind "$dir/$file" /etc/$file; done
mount --bind "$dir/lib" /var/lib
# A page must not change the machine, even if the tests run as root.
mount --bind "$dir" "$dir"
mount -o remount,bind,ro /
cd "$dir/work"
ln -sfn "$root/tools" tools

# retry COMMAND..: repeats a command until it succeeds. The test's timeout ends the wait.
retry() { until "$@" >/dev/null 2>&1; do sleep 0.2; done; }

# start_node: starts the node that `kvnode` without arguments would.
start_node() {
    kvnode --stores 1 --pin none 2>node.log &
    retry kvctl status
}

# start_member NUMBER: starts a node of the next function's cluster.
start_member() {
    kvnode --name db$1 --listen 127.0.0.1:740$1 --data-dir data/$1 --stores 2 --cores 1 --pin none \
        --seeds $RINGKV_SEEDS 2>>db$1.log &
    members[$1]=$!
}

# start_cluster: founds the cluster of docs/operate/cluster.md.
start_cluster() {
    export RINGKV_SEEDS=127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403
    for i in 1 2 3; do start_member $i; done
    kvctl cluster init --nodes 3
    retry kvctl status
}

# kill_node NAME: kills the process that was started with `--name NAME`, among the jobs of this shell.
kill_node() {
    for pid in $(jobs -pr); do
        if tr '\0' ' ' <"/proc/$pid/cmdline" | grep -q -- "--name $1 "; then kill -KILL "$pid"; fi
    done
}

# on HOST: runs the following commands as if on that machine, which has its own /var/lib and its own IP address. A
# `kvnode` then runs in the background, as it would in another terminal.
on() {
    host=$1
    mkdir -p "machines/$host"
    mount --bind "machines/$host" /var/lib
    kvnode() { unshare --mount kvnode "${@/#0.0.0.0/10.0.0.${host#db}}" --stores 1 --pin none 2>>"$host.log" & }
    sudo() { "$@"; }
}

# stop_cluster: stops all jobs of this shell.
stop_cluster() {
    kill $(jobs -pr)
    wait
}

# until_ctrl_c COMMAND..: fails if the command ends by itself within 3 s.
until_ctrl_c() {
    local status=0
    timeout --kill-after=60 3 "$@" || status=$?
    [ "$status" = 124 ]
}

# A reader gives a server the time to start, and has a terminal.
redis-cli() {
    retry command redis-cli "$1" "$2" quit
    command redis-cli --no-raw "$@"
}
curl() { command curl --no-progress-meter --fail-with-body --retry 30 --retry-delay 1 --retry-connrefused "$@"; }

export -f retry start_node start_member start_cluster kill_node on stop_cluster until_ctrl_c redis-cli curl
exec "$@"
