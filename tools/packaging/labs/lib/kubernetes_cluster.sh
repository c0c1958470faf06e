# A Kubernetes cluster with four machines in three zones. Its control plane and its DNS server run in the sandbox, which
# also has routes to the pods. Each machine is a nested sandbox with containerd and a kubelet.
#
# There is no kube-proxy, so only headless Services have addresses.

readonly machines=(1 2 3 4)
readonly zones=([1]=a [2]=b [3]=c [4]=a)

start_kubernetes() {
    local number
    mkdir -p "$lab/kubernetes"
    write_kubeconfig
    start_control_plane
    for number in "${machines[@]}"; do
        connect_machine "$number"
        daemon "machine$number" isolate "machine$number" \
            nsenter "--net=/run/netns/machine$number" "$labs/run" --inside kubernetes "run_kubelet $number"
    done
    start_dns
    create_volumes | kubectl apply --filename - >/dev/null
    # Each machine first unpacks the images, which takes minutes on a busy machine.
    patience_s=900 eventually "the machines are ready" meets '[.items[].spec.taints] == [null, null, null, null]' \
        kubectl get nodes --output json
    kubectl label namespace default pod-security.kubernetes.io/enforce=restricted
}

# All components share the administrator's token.
write_kubeconfig() {
    local token
    token=$(openssl rand -hex 16)
    echo "$token,admin,1,system:masters" >"$lab/kubernetes/tokens"
    kubectl config set-cluster lab --server "https://$bridge_address:6443" --insecure-skip-tls-verify
    kubectl config set-credentials admin --token "$token"
    kubectl config set-context lab --cluster lab --user admin
    kubectl config use-context lab
}

start_control_plane() {
    local key=$lab/kubernetes/accounts.key
    local client=(--kubeconfig "$lab/.kube/config" --leader-elect=false --secure-port 0)
    openssl genrsa -out "$key" 2048
    daemon etcd etcd --data-dir /run/etcd
    daemon apiserver kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address "$bridge_address" \
        --cert-dir "$lab/kubernetes" --token-auth-file "$lab/kubernetes/tokens" --service-account-issuer https://lab \
        --service-account-key-file "$key" --service-account-signing-key-file "$key" \
        --service-cluster-ip-range 10.96.0.0/24 --kubelet-preferred-address-types InternalIP \
        --feature-gates PodTopologyLabelsAdmission=true
    eventually "the API server is ready" kubectl get --raw /readyz
    daemon controllers kube-controller-manager "${client[@]}" --service-account-private-key-file "$key"
    daemon scheduler kube-scheduler "${client[@]}"
}

# The records last for 30 s, as in a cluster that kubeadm has set up. The sandbox resolves names as a pod does.
start_dns() {
    cat >"$lab/kubernetes/Corefile" <<EOF
. {
    bind $bridge_address
    kubernetes cluster.local {
        kubeconfig $lab/.kube/config lab
        ttl 30
    }
    cache 30
}
EOF
    daemon coredns coredns -conf "$lab/kubernetes/Corefile"
    rm -f /etc/resolv.conf
    printf '%s\n' "nameserver $bridge_address" 'search default.svc.cluster.local svc.cluster.local cluster.local' \
        'options ndots:5' >/etc/resolv.conf
}

# connect_machine NUMBER: the machine 10.0.0.N has the pods 10.244.N.0/24.
connect_machine() {
    local other
    add_host "machine$1" "10.0.0.$1"
    ip route add "10.244.$1.0/24" via "10.0.0.$1"
    for other in "${machines[@]}"; do
        [ "$other" = "$1" ] || ip -netns "machine$1" route add "10.244.$other.0/24" via "10.0.0.$other"
    done
}

# Prints a default storage class, and its local volumes. A volume is never used twice.
create_volumes() {
    local number volume
    cat <<EOF
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
EOF
    for number in "${machines[@]}"; do
        for volume in "machine$number-"{1..4}; do
            mkdir -p "$lab/volumes/$volume"
            cat <<EOF
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: $volume}
spec:
  storageClassName: local
  capacity: {storage: 100Gi}
  accessModes: [ReadWriteOnce]
  local: {path: $lab/volumes/$volume}
  nodeAffinity:
    required:
      nodeSelectorTerms:
        - matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [machine$number]}]
EOF
        done
    done
}

# run_kubelet NUMBER: turns a nested sandbox into a machine of the cluster.
run_kubelet() {
    mount_sys
    protect_sysctls
    pretend_sysctls
    hostname "machine$1"
    mkdir -p "$lab/machines/$1"
    mount --bind "$lab/machines/$1" /var/lib
    mount -t tmpfs tmpfs /run
    mount -t tmpfs tmpfs /var/log
    mount --make-rshared /
    echo 1 >/proc/sys/net/ipv4/ip_forward

    configure_machine "$1"
    containerd --config /run/containerd.toml &
    eventually "containerd runs" ctr version
    ctr --namespace k8s.io images import "$lab/images.tar"
    kubelet --config /run/kubelet.yml --kubeconfig "$lab/.kube/config" --node-ip "10.0.0.$1" \
        --node-labels "topology.kubernetes.io/zone=${zones[$1]}"
}

# A kubelet sets these sysctls for the whole machine, unless they have its values. Plain files hide the real ones.
pretend_sysctls() {
    local setting file
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        file=$(mktemp)
        echo "${setting#*=}" >"$file"
        mount --bind "$file" "/proc/sys/${setting%=*}"
    done
}

configure_machine() {
    mkdir /run/cni-config
    cat >/run/cni-config/pods.conflist <<EOF
{"cniVersion": "1.0.0", "name": "pods", "plugins": [
    {"type": "bridge", "isDefaultGateway": true, "ipam": {"type": "host-local", "subnet": "10.244.$1.0/24"}}]}
EOF
    cat >/run/containerd.toml <<EOF
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "pause:lab"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {bin_dir = "$cache/engines/root/usr/lib/cni", conf_dir = "/run/cni-config"}
EOF
    cat >/run/kubelet.yml <<EOF
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
cgroupDriver: cgroupfs
clusterDNS: [$bridge_address]
clusterDomain: cluster.local
resolvConf: ""
failSwapOn: false
oomScoreAdj: 0
maxOpenFiles: $(ulimit -Hn)
makeIPTablesUtilChains: false
volumePluginDir: /var/lib/volume-plugins
imageGCHighThresholdPercent: 100
evictionHard: {nodefs.available: 100Mi}
# A changed Secret reaches the pods at this interval.
syncFrequency: 15s
EOF
}
