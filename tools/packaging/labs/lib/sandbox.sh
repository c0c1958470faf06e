# The sandbox of a lab: its folder, cgroups, namespaces and network.
#
# The machine's root file system and sysctls are read-only inside, except for the lab's folder. Every process of the lab
# ends with the first process of its PID namespace, and every mount and link with the namespaces.

# The lab's own address on the bridge to which all its hosts are connected.
readonly bridge_address=10.0.0.254

# Checks that the machine allows the lab, locks the lab's folder and empties it.
claim_folder() {
    [ "$(id -u)" = 0 ] || skip "the lab needs root for namespaces, cgroups and mounts"
    needs ip jq curl strip mmdebstrap
    unshare --net --mount --pid --cgroup --fork --mount-proc true || skip "cannot create namespaces"
    [ -n "$(own_cgroups)" ] || skip "the lab needs a file system of the type $cgroup_type"
    mkdir -p "$cache"
    exec {lock}>"$lab.lock"
    flock --nonblock "$lock" || fail "the lab $name is running already"
    rm -rf --one-file-system "$lab"
    mkdir -p "$lab"/{bin,old-bin,logs,tmp}
}

# Copies the programs without their symbols, which would slow down every package and image.
copy_programs() {
    local program
    for program in kvnode kvctl kvproxy kvbench; do
        strip -o "$lab/bin/$program" "$new_bin/$program"
        strip -o "$lab/old-bin/$program" "$old_bin/$program"
    done
    cp "$new_bin/lincheck" "$lab/bin"
}

# Prints the folder of this shell's cgroup in each hierarchy of the type `cgroup_type`.
own_cgroups() {
    local hierarchy
    for hierarchy in $(findmnt --noheadings --list --types "$cgroup_type" --output TARGET); do
        # Other cgroups may vanish during the search.
        grep -rslx --include=cgroup.procs "$BASHPID" "$hierarchy" | xargs -r dirname || true
    done
}

# enter_cgroups NAME: moves this shell into new cgroups below its own.
enter_cgroups() {
    local parent file
    for parent in $(own_cgroups); do
        mkdir "$parent/$1" || skip "cannot create a cgroup in $parent"
        # A new cpuset of version 1 has no CPUs and no memory.
        for file in cpuset.cpus cpuset.mems; do
            [ ! -e "$parent/cpuset.cpu_exclusive" ] || cat "$parent/$file" >"$parent/$1/$file"
        done
        # With the default weight, all processes of the cgroup together would get the CPU time of one busy thread.
        [ ! -e "$parent/$1/cpu.shares" ] || echo 16384 >"$parent/$1/cpu.shares"
        echo "$BASHPID" >"$parent/$1/cgroup.procs"
    done
}

# isolate NAME COMMAND..: replaces this shell by a command with cgroups and namespaces of its own, except the network's.
isolate() {
    enter_cgroups "$1"
    exec unshare --mount --pid --uts --ipc --cgroup --fork --kill-child --mount-proc "${@:2}"
}

# in_sandbox COMMAND..: runs a command as the first process of a new sandbox.
in_sandbox() {
    trap remove_sandbox EXIT
    trap 'exit 1' HUP INT TERM
    (isolate "ringkv-lab-$$" unshare --net "$@") &
    sandbox_pid=$!
    echo "$sandbox_pid" >"$lab/pid"
    wait "$sandbox_pid"
}

remove_sandbox() {
    local parent
    kill -KILL "$sandbox_pid" 2>/dev/null || true
    for parent in $(own_cgroups); do
        [ -d "$parent/ringkv-lab-$$" ] || continue
        eventually "the lab's processes have ended" find "$parent/ringkv-lab-$$" -depth -type d -delete
    done
}

# first_child PID: prints the PID of a process's oldest child.
first_child() { pgrep --oldest --parent "$1"; }

# attach COMMAND..: runs a command in the sandbox of a running lab.
attach() {
    local pid parent environment
    pid=$(first_child "$(cat "$lab/pid")") || fail "the lab $name is not running"
    for parent in $(grep -rslx --include=cgroup.procs "$pid" /sys/fs/cgroup | grep ringkv-lab-); do
        echo $$ >"$parent"
    done
    mapfile -t environment <"$lab/environment"
    exec nsenter --target "$pid" --all env --ignore-environment "${environment[@]}" "$@"
}

# Mounts a /sys that shows only the devices and the cgroups of the current namespaces.
mount_sys() {
    local hierarchies target options
    hierarchies=$(findmnt --noheadings --list --types cgroup --output TARGET,FS-OPTIONS)
    umount --lazy /sys
    mount -t sysfs sysfs /sys
    if [ "$cgroup_type" = cgroup2 ]; then
        mount -t cgroup2 cgroup2 /sys/fs/cgroup
        return
    fi
    mount -t tmpfs tmpfs /sys/fs/cgroup
    while read -r target options; do
        mount --mkdir -t cgroup -o "$options" cgroup "$target"
    done <<<"$hierarchies"
}

# Makes the sysctls read-only, except for those of the network namespace.
protect_sysctls() {
    mount --bind /proc/sys/net /proc/sys/net
    mount --rbind /proc/sys /proc/sys
    mount -o remount,bind,ro /proc/sys
}

# overlay LOWER TARGET: mounts a writable copy of a folder.
overlay() {
    local changes
    changes=$(mktemp -d -p "$lab/tmp")
    mkdir "$changes"/{upper,work}
    mount --mkdir -t overlay -o "lowerdir=$1,upperdir=$changes/upper,workdir=$changes/work" overlay "$2"
}

# Sets up the mounts, the environment and the network of a new sandbox.
furnish_sandbox() {
    local folder
    mount_sys
    protect_sysctls
    mount --bind "$lab" "$lab"
    overlay /etc /etc
    for folder in /run /var/lib /var/log /opt; do
        mount -t tmpfs -o mode=755 tmpfs "$folder"
    done
    mount -o remount,bind,ro /

    unset "${!RINGKV_@}" "${!DOCKER_@}" "${!KUBE@}" "${!http@}" "${!HTTP@}"
    export HOME=$lab TMPDIR=$lab/tmp NO_COLOR=1
    printf '%s\n' "PATH=$PATH" "HOME=$HOME" "TMPDIR=$TMPDIR" NO_COLOR=1 >"$lab/environment"
    cd "$lab"

    ip link set lo up
    ip link add lab type bridge
    ip address add "$bridge_address/24" dev lab
    ip link set lab up
}

# add_host NAME ADDRESS: creates the network namespace of a host on the lab's bridge.
add_host() {
    ip netns add "$1"
    ip link add "$1" type veth peer name eth0 netns "$1"
    ip link set "$1" master lab up
    ip -netns "$1" address add "$2/24" dev eth0
    ip -netns "$1" link set eth0 up
    ip -netns "$1" link set lo up
}

# daemon LOG COMMAND..: starts a command in the background.
daemon() {
    "${@:2}" </dev/null >>"$lab/logs/$1.log" 2>&1 &
}
