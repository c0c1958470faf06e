# The lab of docs/deploy/deployment.md: the Debian package on machines that systemd-nspawn boots.
#
# The reader is the user `reader`, who has sudo and reaches the other machines by ssh. The load runs outside them.

cgroup_type=cgroup2
page=deploy/deployment.md
steps=(
    install_release_before upgrade_under_load purge_keeps_only_the_data
    install_cluster package_is_complete start_waits_for_the_clock connect_application
    "start_cluster_load bin" restart_each_node restart_halts_if_a_node_stays_down crash_and_reboot
    back_up_by_hand back_up_by_timer replace_machine "check_load cluster"
    purge_keeps_only_the_data reinstall_finds_the_data guide_is_covered
)

prepare() {
    needs systemd-nspawn dpkg-shlibdeps ssh-keygen
    cached host download_host
    CARGO_TARGET_DIR=$lab/new "$root/tools/packaging/build-deb" "$lab/bin" -Znone
    copy_release_files "$lab/release"
    # Until the next release, both packages have the same version number. A lower revision makes apt see an upgrade.
    sed -i '/^version=/s/-1$/-0/' "$lab/release/tools/packaging/build-deb"
    CARGO_TARGET_DIR=$lab/old "$lab/release/tools/packaging/build-deb" "$lab/old-bin" -Znone
}

set_up() {
    local host
    ssh-keygen -q -t ed25519 -N '' -f "$lab/ssh-key"
    for host in db1 db2 db3 db4; do
        create_machine "$host"
        daemon "$host-console" run_machine "$host"
    done
    for host in db1 db2 db3 db4; do
        eventually "$host has booted" has_booted "$host"
    done
}

diagnose() {
    local host
    for host in db1 db2 db3 db4; do
        on "$host" sudo journalctl --no-pager >"$lab/logs/$host-journal.log" || true
    done
    on db1 kvctl status
}

# The machines

address_of() { echo "10.0.0.${1#db}"; }

create_machine() {
    local machine=$lab/machines/$1 number
    add_host "$1" "$(address_of "$1")"
    overlay "$cache/host" "$machine"
    echo "$1" >"$machine/etc/hostname"
    systemd-id128 new >"$machine/etc/machine-id"
    for number in 1 2 3 4; do
        echo "10.0.0.$number db$number" >>"$machine/etc/hosts"
    done
    chroot "$machine" useradd --create-home --home-dir /reader --shell /bin/bash --password '*' reader
    echo 'reader ALL=(ALL) NOPASSWD: ALL' >"$machine/etc/sudoers.d/reader"
    install -D -m 600 "$lab/ssh-key" "$machine/reader/.ssh/id_ed25519"
    cp "$lab/ssh-key.pub" "$machine/reader/.ssh/authorized_keys"
    printf '%s\n' 'StrictHostKeyChecking accept-new' 'LogLevel error' >"$machine/reader/.ssh/config"
    chroot "$machine" chown -R reader /reader
    echo 'APT::Get::Assume-Yes "true"; quiet "1"; Dpkg::Use-Pty "false";' >"$machine/etc/apt/apt.conf.d/90-lab"
    rm -f "$machine"/var/lib/apt/lists/*Packages
}

# run_machine HOST: boots a machine, and again whenever it reboots, which systemd-nspawn reports by the exit code 133.
run_machine() {
    local status=133 boots=0
    while [ "$status" = 133 ]; do
        status=0
        boots=$((boots + 1))
        (
            enter_cgroups "$1-$boots"
            echo "$BASHPID" >"$lab/machines/$1.pid"
            exec systemd-nspawn --quiet --boot --directory "$lab/machines/$1" --register=no --keep-unit \
                --network-namespace-path="/run/netns/$1" --resolv-conf=off --link-journal=no --console=read-only
        ) || status=$?
    done
}

init_of() { pgrep --parent "$(cat "$lab/machines/$1.pid")" --exact systemd; }

log_in() {
    nsenter --target "$(init_of "$1")" --all setpriv --reuid reader --regid reader --init-groups --reset-env "${@:2}"
}

has_booted() { prints '^running$' on "$1" sudo systemctl is-system-running; }

# property HOST UNIT NAME: prints a property of a unit.
property() { on "$1" systemctl show "$2" --value --property "$3"; }

is_healthy() { on db1 kvctl status; }

# Installation

# install_package HOST old|new
install_package() {
    cp "$lab/$2"/debian/ringkv_*.deb "$lab/machines/$1/reader"
    follow "$1" 'apt-get install ./ringkv_'
}

# configure HOST RACK: edits the settings that the page shows.
configure() {
    local file=$lab/machines/$1/etc/ringkv/kvnode.toml
    sed -i -E '/^(data_dir|tls|listen) =/d' "$file"
    block 'name = "db1"' | sed "s/10.0.0.1/$(address_of "$1")/; s/db1/$1/" >>"$file"
    printf '%s\n' "rack = \"$2\"" 'stores = 1' 'memory = "512MiB"' 'pin = "none"' >>"$file"
}

# install_cluster [old]: follows the page up to a healthy cluster of three nodes.
install_cluster() {
    local host
    for host in db1 db2 db3; do
        on "$host" 'sudo rm -rf /var/lib/ringkv /var/lib/ringkv-backup *.credential *.token'
        install_package "$host" "${1:-new}"
        prints '^disabled$' on "$host" systemctl is-enabled kvnode
        configure "$host" "$(tr 123 abc <<<"${host#db}")"
        follow "$host" 'enable --now kvnode'
    done
    follow db1 'kvctl cluster init'
    for host in db2 db3; do
        on db1 scp join.token "$host:"
        follow "$host" '<join.token'
    done
    follow db1 'kvctl moves --wait'
    eventually "the cluster is healthy" is_healthy
    follow db1 'kvctl status'
}

install_release_before() { install_cluster old; }

package_is_complete() {
    local program
    for program in kvnode kvctl kvproxy; do
        on db1 "zgrep -q '^.TH $program 1' /usr/share/man/man1/$program.1.gz"
        on db1 "source /usr/share/bash-completion/completions/$program; complete -p $program"
    done
    prints '^ringkv 700$' on db1 stat -c "'%U %a'" /var/lib/ringkv
    # An unknown key is only a warning.
    fails prints . on db1 'sudo systemd-analyze verify --man=no /usr/lib/systemd/system/{kvnode,ringkv}*' 2>/dev/null
    fails on db2 kvctl put key intruder --seeds db2:7400
}

# The machines share the kernel's clock, so a script stands in for timedatectl.
start_waits_for_the_clock() {
    local stub=$lab/machines/db3/usr/local/bin/timedatectl
    printf '%s\n' '#!/bin/sh' 'echo NTP=yes' 'echo NTPSynchronized=no' | install /dev/stdin "$stub"
    on db3 sudo timeout 30 systemctl restart kvnode
    on db3 'sudo systemctl stop kvnode; sudo rm /run/kvnode/waited'
    fails on db3 sudo timeout 5 systemctl start kvnode
    prints '^start-pre$' property db3 kvnode SubState
    sed -i s/=no/=yes/ "$stub"
    on db3 sudo timeout 30 systemctl start kvnode
    rm "$stub"
    eventually "the cluster is healthy" is_healthy
}

connect_application() {
    follow db1 'kvctl keyspace create orders'
    on db1 kvctl put order:1 tea --keyspace orders --credential-file shop.credential
}

# start_cluster_load bin|old-bin
start_cluster_load() {
    start_load cluster "$lab/$1/kvbench" --seeds 10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400 \
        --credential-file "$lab/machines/db1/reader/admin.credential"
}

# Restarts

instances() {
    local host
    for host in db1 db2 db3; do
        property "$host" kvnode InvocationID
    done
}

upgrade_under_load() {
    local host old_protocol
    old_protocol=$(active_protocol on db1 kvctl)
    start_cluster_load old-bin
    for host in db1 db2 db3; do
        cp "$lab"/new/debian/ringkv_*.deb "$lab/machines/$host/reader"
        restarts 0 follow "$host" force-confold
    done
    restarts 3 follow db1 'kvctl node restart'
    eventually "the new protocol is active" uses_protocol_above "$old_protocol" on db1 kvctl
    check_load cluster
}

restart_each_node() {
    page=operate/restarts.md restarts 3 follow db1 'kvctl node restart -- ssh'
}

restart_halts_if_a_node_stays_down() {
    local host
    for host in db1 db2 db3; do
        on "$host" "echo 'mistyped = true' | sudo tee -a /etc/ringkv/kvnode.toml"
    done
    restarts 1 fails follow db1 'kvctl node restart'
    for host in db1 db2 db3; do
        on "$host" sudo sed -i /mistyped/d /etc/ringkv/kvnode.toml
    done
    restarts 3 follow db1 'kvctl node restart'
}

crash_and_reboot() {
    on db2 sudo systemctl kill --signal KILL kvnode
    eventually "systemd has restarted the node" prints '^1$' property db2 kvnode NRestarts
    on db1 kvctl node can-stop db3 --wait 3m
    local old_init
    old_init=$(init_of db3)
    on db3 sudo systemctl reboot || true
    eventually "db3 has shut down" test ! -e "/proc/$old_init"
    eventually "db3 has booted" has_booted db3
    eventually "the cluster is healthy" is_healthy
}

# Backups

backup_count() {
    on db1 sudo kvctl backup list /var/lib/ringkv-backup --key-file /etc/ringkv/backup.key | grep -c complete
}

back_up_by_hand() {
    # With the unedited backup.env, each attempt must fail at once and say why. `timeout` would exit with 124.
    for _ in 1 2; do
        prints '^exit code 1$' on db1 'sudo timeout 60 systemctl start ringkv-backup || echo "exit code $?"'
    done
    prints 'kvctl.*127.0.0.1:7400' on db1 sudo journalctl --unit ringkv-backup --priority warning

    page=protect/backup.md follow db1 '>backup.credential'
    page=protect/backup.md follow db1 '>backup.key'
    sed -i -E -e 's/^(RINGKV_SEEDS)=.*/\1=db1:7400,db2:7400,db3:7400/' -e 's/^#(RINGKV_CREDENTIAL_FILE|OPTIONS)/\1/' \
        "$lab/machines/db1/etc/ringkv/backup.env"
    page=protect/backup.md follow db1 'enable --now ringkv-backup.timer'
    for _ in 2 3 4 5 6; do
        on db1 sudo systemctl start ringkv-backup
    done
    prints '^6$' backup_count
    prune_follows_a_failed_backup
}

prune_follows_a_failed_backup() {
    local settings=$lab/machines/db1/etc/ringkv/backup.env
    printf '%s\n' 'RETENTION="--keep 2"' RINGKV_SEEDS=127.0.0.1:1 >>"$settings"
    fails on db1 sudo systemctl start ringkv-backup
    prints '^2$' backup_count
    sed -i '/--keep 2/,$d' "$settings"
}

# drop_in HOST UNIT: does what `systemctl edit` does with the text on standard input.
drop_in() {
    install -D -m 644 /dev/stdin "$lab/machines/$1/etc/systemd/system/$2.d/override.conf"
    on "$1" sudo systemctl daemon-reload
}

# The timer's first attempt fails, and a later one must succeed without an operator.
back_up_by_timer() {
    on db1 sudo systemctl reset-failed ringkv-backup
    on db1 sudo mv /etc/ringkv/backup.credential /etc/ringkv/away
    printf '%s\n' '[Service]' Environment=RETRY_AFTER=10s | drop_in db1 ringkv-backup-daily.service
    printf '%s\n' '[Timer]' OnActiveSec=1 AccuracySec=1 RandomizedDelaySec=0 | drop_in db1 ringkv-backup.timer
    on db1 sudo systemctl restart ringkv-backup.timer
    eventually "the backup has failed" on db1 systemctl is-failed ringkv-backup
    on db1 sudo mv /etc/ringkv/away /etc/ringkv/backup.credential
    eventually "the timer has made a backup" prints '^3$' backup_count
    # The journal may not know the unit of a process that has exited at once.
    prints 'Job for ringkv-backup.service failed' on db1 sudo journalctl
    on db1 'sudo rm -r /etc/systemd/system/ringkv-backup*.d'
}

# A lost machine

# The new node gets a data directory that its unit does not allow at first.
start_db4_in_another_directory() {
    install_package db4 new
    configure db4 c
    on db4 sudo install -d -o ringkv -g ringkv /srv/ringkv
    on db4 sudo sed -i /^data_dir/s,/var/lib,/srv, /etc/ringkv/kvnode.toml
    fails follow db4 'enable --now kvnode'
    prints '^failed$' property db4 kvnode SubState
    prints 'kvnode.*ReadWritePaths=' on db4 sudo journalctl --unit kvnode --priority warning
    block ReadWritePaths= | drop_in db4 kvnode.service
    follow db4 'enable --now kvnode'
}

journal_has_priorities_and_one_timestamp() {
    never_prints '[0-9]{2}:[0-9]{2}:[0-9]{2}' on db1 sudo journalctl --identifier kvnode --output cat --lines 20
    eventually "db1 has warned of the lost node" prints 'n3|10\.0\.0\.3' \
        on db1 sudo journalctl --identifier kvnode --priority warning --since -1min
}

replace_machine() {
    kill -KILL "$(init_of db3)"
    journal_has_priorities_and_one_timestamp
    start_db4_in_another_directory
    follow db1 'kvctl node token'
    on db1 scp join-db4.token db4:
    follow db4 '<join-db4.token' s,/var/lib,/srv,
    eventually "db4 has joined" on db1 kvctl plan --drain db3
    prints '^tea$' follow db1 'kvctl node drain db3'
    eventually "the cluster is healthy" is_healthy
}

# Removal

purge_keeps_only_the_data() {
    local host
    on db1 sudo rm -f /etc/ringkv/backup.credential
    on db1 sudo systemctl enable --now ringkv-backup.timer
    fails on db1 sudo systemctl start ringkv-backup
    for host in $(installed_hosts); do
        follow "$host" 'apt-get purge'
        never_prints 'kvnode|ringkv' on "$host" 'systemctl list-units --all; ls /etc/systemd/*/*.wants /var/lib/systemd/*'
        on "$host" 'test ! -e /etc/ringkv/kvnode.toml && sudo test -d /var/lib/ringkv'
    done
}

installed_hosts() {
    local host
    for host in db1 db2 db3 db4; do
        if on "$host" test -e /usr/bin/kvnode 2>/dev/null; then echo "$host"; fi
    done
}

reinstall_finds_the_data() {
    install_package db1 new
    configure db1 a
    follow db1 'enable --now kvnode'
    install_package db2 new
    configure db2 b
    follow db2 'enable --now kvnode'
    eventually "the data is back" prints '^tea$' on db1 kvctl get order:1 --keyspace orders
}

guide_is_covered() {
    # The lab builds the package from the programs that it was given, and the test of the guide runs the Rust code.
    has_followed "$page" '.language != "rust" and (.text | contains("build-deb") | not)'
    has_followed protect/backup.md '.reason | contains("systemd")'
    has_followed operate/restarts.md '.reason | contains("systemd")'
}
