# The lab of the Docker half of docs/deploy/containers.md: the image and the Compose file on a real Docker engine.
#
# The sandbox is the reader's laptop. One load runs on it, and one in a container on the Compose network.

cgroup_type=cgroup
page=deploy/containers.md
steps=(
    start_release_before upgrade_under_load delete_cluster
    start_cluster start_loads restart_halts_if_a_node_stays_down survive_a_crash advertise_published_ports check_loads
    keep_data_while_down unreachable_nodes_are_no_outage monitor_an_outage delete_cluster
    run_under_any_user_id guide_is_covered
)

readonly published=127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403
readonly volumes=$lab/docker/volumes
readonly compose_file=$lab/laptop/tools/packaging/compose.yml

prepare() {
    needs prometheus
    prepare_engines
}

set_up() {
    start_docker
    # A step fills this file system. It is mounted now, because Docker hides earlier mounts in its folder.
    mount -t tmpfs -o size=2G tmpfs "$volumes"
}

diagnose() {
    docker ps --all
    compose logs
}

log_in() { HOME=$lab/laptop DOCKER_CONFIG=$lab/.docker "${@:2}"; }

compose() { on laptop docker compose "$@"; }

admin() { compose run --rm -T kvctl "$@"; }

is_healthy() { admin status; }

instances() { docker inspect --format '{{.Id}} {{.State.StartedAt}}' ringkv-db{1,2,3}-1; }

# start_inner_load bin|old-bin CREDENTIAL_FILE
start_inner_load() {
    start_load inner docker run --rm --network ringkv_default --volume "$lab:$lab" debian:bookworm-slim \
        "$lab/$1/kvbench" --seeds db1:7400,db2:7400,db3:7400 --keyspace default --credential-file "$2"
}

# The upgrade

start_release_before() {
    build_old_image
    with_old_image compose.yml >"$compose_file"
    follow laptop 'docker compose up --wait'
    admin token create old --grant write:default >old.credential
}

upgrade_under_load() {
    local old_protocol
    old_protocol=$(active_protocol admin)
    start_inner_load old-bin "$lab/old.credential"
    cp "$root/tools/packaging/compose.yml" "$compose_file"
    build_image
    restarts 0 follow laptop 'docker compose up --wait'
    restarts 3 follow laptop 'node restart --print {host}'
    eventually "the new protocol is active" uses_protocol_above "$old_protocol" admin
    check_load inner
}

# A new cluster

start_cluster() {
    follow laptop 'docker compose up --wait'
    follow laptop '>app.credential'
    prints '^hello$' follow laptop 'kvctl get greeting'
}

start_loads() {
    start_inner_load bin "$lab/laptop/app.credential"
    start_load outer kvbench --seeds "$published" --keyspace default --credential-file laptop/app.credential
}

check_loads() {
    check_load inner
    check_load outer
}

restart_halts_if_a_node_stays_down() {
    sed -i 's/--pin none/--pin mistyped/' "$compose_file"
    restarts 1 fails follow laptop 'node restart --print {host}' 's/--timeout 10m/--timeout 30s/'
    sed -i 's/--pin mistyped/--pin none/' "$compose_file"
    restarts 3 follow laptop 'node restart --print {host}'
}

survive_a_crash() {
    local pid
    pid=$(docker inspect --format '{{.State.Pid}}' ringkv-db2-1)
    kill -KILL "$pid"
    eventually "Docker has restarted the node" prints '^1$' docker inspect --format '{{.RestartCount}}' ringkv-db2-1
    eventually "the cluster is healthy" is_healthy
}

# With these addresses, a client needs only one seed on the laptop. Inside the network they lead nowhere.
advertise_published_ports() {
    local number
    sed -i -E 's/--advertise db(.):7400/& --advertise-client 127.0.0.1:740\1/' "$compose_file"
    restarts 3 follow laptop 'node restart --print {host}'
    for number in $(seq 12); do
        admin put "inner-$number" value
        kvctl get "inner-$number" --seeds 127.0.0.1:7401 --credential-file laptop/app.credential
    done
    prints '^HEALTHY' admin status
    cp "$root/tools/packaging/compose.yml" "$compose_file"
}

keep_data_while_down() {
    follow laptop 'docker compose down' '/--volumes/d'
    follow laptop 'docker compose up --wait' '/kvctl/d'
    prints '^hello$' admin get greeting
}

unreachable_nodes_are_no_outage() {
    admin token create monitor --grant monitor >monitor.credential
    prints '^HEALTHY' kvctl status --seeds "$published" --credential-file monitor.credential
    prints '^UNKNOWN' kvctl status --seeds 127.0.0.1:7401 --credential-file monitor.credential
}

# A node that runs short of space deletes its surplus WAL segments, so the filler must take that space too.
fill_volumes_and_print_panels() {
    local free_bytes
    free_bytes=$(df --block-size 1 --output=avail "$volumes" | tail -n 1)
    if [ "$free_bytes" -gt 1048576 ]; then
        fallocate --length $((free_bytes - 1048576)) "$(mktemp "$volumes/filler.XXXXXX")"
    fi
    panels
}

monitoring_shows_full_disks() {
    [ "$(stat --file-system --format %T "$volumes")" = tmpfs ] || fail "the volumes are on the machine's own disk"
    eventually "the panels show 3 full disks" meets '."Disks full" == 3' fill_volumes_and_print_panels
    rm "$volumes"/filler.*
    monitoring_shows_health
}

monitor_an_outage() {
    admin tls ca >ca.crt
    start_prometheus <<EOF
- job_name: ringkv
  scheme: https
  tls_config: {ca_file: $lab/ca.crt, server_name: node.ringkv.internal}
  authorization: {credentials_file: $lab/monitor.credential}
  static_configs: [{targets: [${published//,/, }]}]
EOF
    monitoring_shows_health
    monitoring_shows_full_disks
    compose kill db2 db3
    monitoring_shows_two_nodes_down RingkvNodeDown
    prints '^FAILING' admin status
    compose kill db1
    panels_show '."Nodes ready" == 0 and ."Nodes down" == 3 and ([.[]] | map(values) | length == 2)'
    alerts_are 'contains(["RingkvNodeDown", "RingkvMetricsAbsent"])'
    compose start db1 db2 db3
    monitoring_shows_health
    stop_prometheus
}

delete_cluster() {
    follow laptop 'docker compose down'
    fails prints ringkv docker volume ls
}

run_under_any_user_id() {
    sed -i 's/^  read_only: true/&\n  user: "12345:54321"/' "$compose_file"
    sed -i 's|--data-dir /var/lib/ringkv|&/data|' "$compose_file"
    follow laptop 'docker compose up --wait'
    prints '^12345$' compose exec db1 id -u
    never_prints chmod compose logs db1
    delete_cluster
}

guide_is_covered() { has_followed "$page" '.reason | contains("Docker")'; }
