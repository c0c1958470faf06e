# The test environment: requirement checks, network namespaces, packet filters and loop disks. Sourced by `run`.

subnet=10.77.0
client_ip=$subnet.100

skip() { echo "chaos: skipped: $*"; exit 3; }

# Exits with 2 if a binary has not been built, and with 3 if this machine cannot run the tests.
check_requirements() {
    local tool
    for tool in kvnode kvctl kvbench lincheck; do
        [ -x "$bin/$tool" ] ||
            die "$bin/$tool not found; run: cargo build --release -p kvnode -p kvctl -p kvbench -p lincheck"
    done
    if has_scenario upgrade; then
        for tool in kvnode kvctl kvbench kvproxy; do
            [ -x "$old_bin/$tool" ] || die "$old_bin/$tool not found; run: tools/chaos/build-old"
        done
    fi
    ! has_scenario starve || command -v cc >/dev/null || skip "cc is missing (packages gcc libc6-dev)"
    [ "$(id -u)" = 0 ] || skip "needs root for network namespaces, packet filters and mounts"
    for tool in nft ip jq curl unshare nsenter; do
        command -v "$tool" >/dev/null || skip "$tool is missing (packages nftables iproute2 jq curl util-linux)"
    done
    unshare --mount --pid --net --fork --mount-proc true 2>/dev/null || skip "cannot create namespaces"
    unshare --net nft add table inet probe 2>/dev/null || skip "cannot create nftables rules"
}

# Succeeds, and sets `disks`, if a loop file system can be mounted and shut down.
probe_loop_disks() {
    local at=$tmp/probe rc=1
    disks=
    mkdir -p "$at/mnt"
    if command -v xfs_io mkfs.xfs mkfs.ext4 >/dev/null 2>&1 && disk_create ext4 "$at/img" "$at/mnt"; then
        xfs_io -x -c shutdown "$at/mnt" 2>/dev/null && disks=yes rc=0
        umount "$at/mnt"
    fi 2>/dev/null
    rm -rf "$at"
    return $rc
}

# disk_create xfs|ext4 IMAGE MOUNT: creates a 320 MiB file system in a sparse file and mounts it.
disk_create() {
    rm -f "$2"
    truncate -s 320M "$2"
    case $1 in
        xfs) mkfs.xfs -q -K "$2" ;;
        ext4) mkfs.ext4 -q -F -E nodiscard "$2" ;;
    esac
    mount -o loop "$2" "$3"
}

# in_net HOST COMMAND..: runs COMMAND in the network namespace of HOST. `ip netns exec` is avoided because it copies
# all mounts, which would keep the loop disks in use.
in_net() { local host=$1; shift; nsenter --net="/run/netns/$host" "$@"; }

# Mounts a private /run/netns, so that the namespace names are invisible to the rest of the machine, and a private
# /etc/hosts, which names the hosts h1 to h6.
net_init() {
    local i
    mkdir -p /run/netns
    mount -t tmpfs -o mode=755 chaos /run/netns
    { echo "127.0.0.1 localhost"; for i in 1 2 3 4 5 6; do echo "$subnet.$i h$i"; done; } >"$tmp/hosts"
    mount --bind "$tmp/hosts" /etc/hosts
}

# Creates a bridge, and one network namespace attached to it for each host and for the client.
net_up() {
    local i
    ip netns add hub
    ip -n hub link add hub type bridge
    ip -n hub link set hub up
    for i in $(all_hosts); do host_up "h$i" "$subnet.$i"; done
    host_up client "$client_ip"
}

# host_up HOST IP: creates a namespace and attaches it to the bridge.
host_up() {
    ip netns add "$1"
    ip -n hub link add "$1" type veth peer name eth0 netns "$1"
    ip -n hub link set "$1" master hub up
    ip -n "$1" addr add "$2/24" dev eth0
    ip -n "$1" link set eth0 up
    # With segmentation offload, a filter would see several packets as one.
    [ "${scenario:-}" != lasting ] || ip -n "$1" link set eth0 gso_max_segs 1
    ip -n "$1" link set lo up
}

net_down() {
    local host
    for host in hub client $(seq -f 'h%g' 1 "$hosts"); do ip netns del "$host" 2>/dev/null || true; done
}

# Each fault runs in its own subshell, and keeps its rules in its own nftables table. Healing one fault therefore
# leaves the rules of an overlapping fault in place. This array holds the hosts on which the subshell has a table.
declare -A filtered_hosts=()

# drop_packets HOST MATCH: makes HOST drop the incoming packets that match an nftables expression, until `heal_network`.
drop_packets() {
    local table=fault$BASHPID
    filtered_hosts[$1]=yes
    in_net "$1" nft "table inet $table { chain in { type filter hook input priority 0; iifname eth0 $2 drop; }; }" ||
        record "finding: cannot add a packet filter on $1"
}

# Removes the rules that this subshell has added.
heal_network() {
    local host table=fault$BASHPID
    for host in "${!filtered_hosts[@]}"; do
        in_net "$host" nft delete table inet "$table" || record "finding: cannot remove a packet filter on $host"
    done
    filtered_hosts=()
}

# block_from HOST SENDER..: makes HOST drop the packets of the senders. All arguments are host numbers.
block_from() {
    local host=$1 addresses; shift
    printf -v addresses "$subnet.%s," "$@"
    drop_packets "h$host" "ip saddr { ${addresses%,} }"
}

# cut_links "HOST.." "HOST..": blocks both directions between two sets of hosts.
# shellcheck disable=SC2086
cut_links() {
    local i
    for i in $1; do block_from "$i" $2; done
    for i in $2; do block_from "$i" $1; done
}
