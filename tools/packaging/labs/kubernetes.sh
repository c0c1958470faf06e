# The lab of the Kubernetes half of docs/deploy/containers.md: the manifests on a real Kubernetes.
#
# The reader's laptop reaches the API server, but no pod. The load and Prometheus run as if they were pods.

cgroup_type=cgroup
page=deploy/containers.md
steps=(
    install_release_before upgrade_under_load uninstall
    install_cluster zones_are_racks "start_cluster_load bin" forward_ports serve_redis_clients back_up update_secret
    restart_waits_for_a_drained_machine restart_halts_at_a_mistyped_image replace_lost_volume grow_and_shrink
    "check_load cluster" monitor_an_outage survive_a_restart_of_all_pods uninstall guide_is_covered
)

readonly manifest=$lab/laptop/tools/packaging/kubernetes.yml
readonly founding_job=$lab/laptop/tools/packaging/kubernetes-init.yml
readonly restart_block='node restart --print {name}'

prepare() {
    needs prometheus minio redis-cli openssl
    prepare_engines
    cached kubernetes download_kubernetes
}

set_up() {
    add_host laptop 10.0.0.100
    save_images
    start_kubernetes
}

# Builds the images that each machine imports.
save_images() {
    start_docker unshare --net
    build_old_image
    build_image
    printf '%s\n' 'FROM debian:bookworm-slim' 'ENTRYPOINT ["sleep", "infinity"]' 'STOPSIGNAL SIGKILL' |
        docker build --quiet --tag pause:lab -
    docker save --output "$lab/images.tar" ringkv pause:lab
    kill "$(cat /run/docker.pid)"
}

diagnose() {
    kubectl get pods --output wide
    kubectl get events --sort-by lastTimestamp
    kubectl logs --selector app.kubernetes.io/name --prefix --tail 100
    admin status
}

log_in() { HOME=$lab/laptop KUBECONFIG=$lab/.kube/config DOCKER_CONFIG=$lab/.docker ip netns exec "$@"; }

# The page makes `kvctl` a function of the reader's shell.
admin() { on laptop kvctl "$@"; }

is_healthy() { admin status; }

pods() { kubectl get pods --selector app.kubernetes.io/name=ringkv --output json; }

instances() {
    pods | jq --compact-output '.items[]
        | [.metadata.uid, .metadata.deletionTimestamp, .status.containerStatuses[0].restartCount // 0]'
}

# has_ready_pods COUNT
has_ready_pods() { meets "[.items[].status.containerStatuses[0].ready] == [range($1) | true]" pods; }

# Prints how long each pod took from its creation to its readiness.
report_start_times() {
    eventually "the pods are ready" has_ready_pods 3
    pods | jq --raw-output '.items[]
        | (.status.conditions[] | select(.type == "Ready").lastTransitionTime | fromdate) as $ready
        | (.metadata.creationTimestamp | fromdate) as $created
        | "\(.metadata.name) at \(.status.podIP) was ready after \($ready - $created) s"'
}

# start_cluster_load bin|old-bin
start_cluster_load() {
    start_load cluster "$lab/$1/kvbench" --seeds ringkv.default.svc:7400 --credential-file laptop/admin.credential
}

# Installation and upgrade

install_cluster() {
    on laptop 'rm -rf .session tls *.credential'
    follow laptop 'kvctl tls generate'
    follow laptop 'create secret generic ringkv-admin'
    eventually "the pods are ready" has_ready_pods 3
    follow laptop 'kvctl() {'
}

install_release_before() {
    with_old_image kubernetes.yml >"$manifest"
    with_old_image kubernetes-init.yml >"$founding_job"
    install_cluster
    cp "$root/tools/packaging/kubernetes-init.yml" "$founding_job"
    eventually "the cluster is healthy" is_healthy
}

upgrade_under_load() {
    local old_protocol
    old_protocol=$(active_protocol admin)
    start_cluster_load old-bin
    cp "$root/tools/packaging/kubernetes.yml" "$manifest"
    restarts 0 follow laptop 'kubectl rollout status deploy'
    restarts 3 follow laptop "$restart_block"
    report_start_times
    eventually "the new protocol is active" uses_protocol_above "$old_protocol" admin
    check_load cluster
}

uninstall() {
    follow laptop 'kubectl delete pvc -l'
    eventually "nothing is left" meets '.items == []' kubectl get pods,pvc,secrets,cronjobs --output json
}

zones_are_racks() {
    meets '[.nodes[].rack] | sort == ["a", "b", "c"]' admin node list --json
}

# Clients

forward_ports() {
    local kvctl=(command kvctl --credential-file admin.credential) key
    follow laptop 'kubectl port-forward'
    eventually "the ports are forwarded" follow laptop 'command kvctl status'
    for key in $(seq 12); do
        on laptop "${kvctl[@]}" put "$key" value --seeds 127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403
    done
    prints '^UNKNOWN' on laptop "${kvctl[@]}" status --seeds 127.0.0.1:7401
}

serve_redis_clients() {
    local address
    follow laptop 'token create proxy'
    admin token create cache --grant write:default >cache.credential
    eventually "the Service has both proxies" meets 'length == 2' proxy_addresses
    for address in $(proxy_addresses | jq --raw-output '.[]'); do
        REDISCLI_AUTH=$(cat cache.credential) prints '^[12]$' \
            redis-cli --tls --cacert laptop/proxy.crt -h "$address" -p 6380 incr visits
    done
    # The machines have no CPUs to spare for a fourth node.
    kubectl delete --filename laptop/tools/packaging/kubernetes-proxy.yml
}

proxy_addresses() {
    kubectl get endpointslices --selector kubernetes.io/service-name=ringkv-proxy --output json |
        jq '[.items[].endpoints[] | select(.conditions.ready).addresses[0]]'
}

back_up() {
    local endpoint=http://$bridge_address:9000 secret minio_pid
    secret=$(openssl rand -hex 16)
    mkdir -p s3/backups
    MINIO_ROOT_USER=lab MINIO_ROOT_PASSWORD=$secret daemon minio minio server s3 --address "${endpoint#*//}"
    minio_pid=$!
    eventually "MinIO runs" curl -fsS "$endpoint/minio/health/ready"
    printf '%s\n' LOCATION=s3://backups/ringkv "AWS_ENDPOINT=$endpoint" AWS_ALLOW_HTTP=true AWS_REGION=us-east-1 \
        AWS_ACCESS_KEY_ID=lab "AWS_SECRET_ACCESS_KEY=$secret" >laptop/s3.env

    page=protect/backup.md follow laptop '>backup.key' '/^kvctl/d'
    page=protect/backup.md follow laptop '>backup.credential'
    page=protect/backup.md follow laptop cronjob.yml
    kubectl create job first-backup --from cronjob/ringkv-backup
    kubectl wait --for condition=complete --timeout 3m job/first-backup
    on laptop 'set -a; source s3.env; command kvctl backup verify $LOCATION --key-file backup.key'
    kubectl delete job first-backup
    kill "$minio_pid"
}

# The first step of a change of the CA: the nodes must learn of a second CA without a restart.
update_secret() {
    kvctl tls generate other-tls --credential-out other.credential
    cat other-tls/ca.crt >>laptop/tls/ca.crt
    restarts 0 follow_secret_update
}

follow_secret_update() {
    follow laptop --dry-run=client
    eventually "the nodes have the second CA" prints '^2$' on laptop "kvctl token list | grep -c ' ca-'"
}

# Restarts

machine_of() { kubectl get pod "$1" --output 'jsonpath={.spec.nodeName}'; }

halting_restart() { fails follow laptop "$restart_block" 's/--timeout 10m/--timeout 30s/'; }

# The pod of the drained machine cannot start elsewhere, because its volume is local.
restart_waits_for_a_drained_machine() {
    local machine
    machine=$(machine_of ringkv-0)
    follow laptop 'kubectl drain' "s/MACHINE/$machine/"
    kubectl rollout status deployment/ringkv-admin
    restarts 0 restart_by_kubernetes
    restarts 1 halting_restart
    meets '[.items[].status.containerStatuses[0].ready] == [null, true, true]' pods
    kubectl uncordon "$machine"
    eventually "the cluster is healthy" is_healthy
}

restart_by_kubernetes() {
    kubectl rollout restart statefulset/ringkv
    eventually "Kubernetes has seen the change" meets '.status.observedGeneration == .metadata.generation' \
        kubectl get statefulset ringkv --output json
}

restart_halts_at_a_mistyped_image() {
    kubectl set image statefulset/ringkv kvnode=ringkv:mistyped
    restarts 1 halting_restart
    follow laptop 'kubectl rollout status deploy'
    restarts 3 follow laptop "$restart_block"
    report_start_times
}

survive_a_restart_of_all_pods() {
    kubectl delete pods --selector app.kubernetes.io/name=ringkv
    report_start_times
    eventually "the cluster is healthy" is_healthy
    prints '^value$' admin get 12
}

# Changes of the nodes

replace_lost_volume() {
    restarts 1 follow laptop 'kubectl delete pvc data-ringkv-1'
    eventually "the new node has replaced the old one" meets '[.nodes[].node] | length == 3 and max == 4' \
        admin node list --json
    eventually "the cluster is healthy" is_healthy
}

grow_and_shrink() {
    follow laptop 's/replicas: 3/replicas: 4/'
    eventually "the new node has replicas" meets '.nodes[] | select(.name == "ringkv-3").replicas > 0' \
        admin node list --json
    admin moves --wait
    follow laptop 's/replicas: 4/replicas: 3/'
    meets '.nodes | length == 3' admin node list --json
    eventually "the cluster is healthy" is_healthy
}

# Monitoring

# Pods that cannot be scheduled have no address, so Prometheus loses their targets instead of failing to scrape them.
monitor_an_outage() {
    follow laptop 'token create prometheus'
    block dns_sd_configs | sed "s|/etc/prometheus|$lab/laptop|; s/NAMESPACE/default/" | start_prometheus
    monitoring_shows_health
    kubectl cordon --selector kubernetes.io/hostname
    kubectl delete pods ringkv-1 ringkv-2
    eventually "Prometheus has lost the targets" meets 'length == 1' query up
    monitoring_shows_two_nodes_down RingkvNodesMissing
    stop_prometheus
    kubectl uncordon --selector kubernetes.io/hostname
}

guide_is_covered() {
    has_followed "$page" '.reason | contains("Kubernetes")'
    has_followed protect/backup.md '.reason | contains("Kubernetes")'
}
