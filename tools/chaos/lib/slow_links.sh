# The slow-link check: large values on a network that limits every host to 100 Mbit/s. Sourced by `run`.

# shape HOST DEVICE RATE: limits the traffic that leaves HOST through DEVICE. The queue is a plain FIFO.
shape() {
    [[ $(in_net "$1" tc qdisc show dev "$2") == *htb* ]] ||
        in_net "$1" tc qdisc add dev "$2" root handle 1: htb default 1
    in_net "$1" tc class replace dev "$2" parent 1: classid 1:1 htb rate "$3" quantum 60000
}
shape_link() { shape "$1" eth0 "$2" && shape hub "$1" "$2"; }

# Prints the bytes that the nodes have sent.
sent_bytes() {
    local i
    for i in $(all_hosts); do ip -n "h$i" -s -j link show eth0; done | jq -s '[.[][0].stats64.tx.bytes] | add'
}

# Prints the sum of the terms of all groups. Each election increases it.
term_sum() { query_status '[.stores[].shards[]] | group_by(.shard) | map(map(.term) | max) | add'; }

# check_transfer TITLE BYTES COMMAND..: runs a command that puts BYTES bytes. Fails unless it succeeds without an
# election, and the nodes send the bytes about once to each of the 2 followers.
check_transfer() {
    local title=$1 bytes=$2 terms sent started=$SECONDS status=0; shift 2
    terms=$(term_sum) sent=$(sent_bytes)
    "$@" >"$dir/command.log" 2>&1 || status=$?
    local seconds=$((SECONDS - started))
    retry_pause=1 retry 30 has_converged || { status=1; cat "$dir/unsettled.txt" >>"$dir/command.log"; }
    local elections=$(($(term_sum) - terms)) percent=$((($(sent_bytes) - sent) * 100 / (2 * bytes)))
    say "$title: exit code $status after $seconds s, $elections elections, $percent% of the necessary bytes sent"
    [ "$status" = 0 ] || say "    $(tail -n 1 "$dir/command.log")"
    [ "$status" = 0 ] && [ "$elections" = 0 ] && [ "$percent" -le 125 ]
}

put_random() { head -c "$1" /dev/urandom | kvctl put "large$1" -; }

# load_values COUNT BYTES CALLERS
load_values() {
    in_net client "$bin/kvbench" --url "ringkv://$(seeds)/default" --keys "$1" --value-bytes "$2" --tasks "$3" load 3>&-
}

run_slow_links() {
    local hosts=3 nodes=3 replicas=3 shards=16 host i result=0 mib=$((1 << 20)) disks=''
    dir=$tmp/slow-links load_start_us=${EPOCHREALTIME//[!0-9]/}
    mkdir -p "$dir"
    net_up
    for i in $(all_hosts); do
        printf '%s\n' "seeds = [\"h1:7400\"]" "data_dir = \"$dir/h$i\"" 'listen = "0.0.0.0:7400"' 'insecure = true' \
            "name = \"h$i\"" "advertise = \"h$i:7400\"" 'cores = 1' 'pin = "none"' >"$dir/h$i.toml"
        node_install "$i" "$bin"
        node_join "$i"
    done
    kvctl cluster init --nodes 3 --shards 16 >/dev/null && kvctl put small 1 >/dev/null || return 1
    # Leader balancing also increases the terms. It waits 10 s between two transfers of a shard.
    sleep 12
    for host in client $(seq -f 'h%g' 1 3); do
        shape_link "$host" 100mbit || skip "cannot limit the bandwidth with tc and htb"
    done
    check_transfer "one value of 4 MiB" $((4 * mib)) put_random $((4 * mib)) || result=1
    check_transfer "one value of 16 MiB" $((16 * mib)) put_random $((16 * mib)) || result=1
    check_transfer "12 values of 4 MiB by 4 callers" $((48 * mib)) load_values 12 $((4 * mib)) 4 || result=1
    check_transfer "4,000 values of 10 kB by 1,000 callers" 40000000 load_values 4000 10000 1000 || result=1
    cluster_down
    [ "$result" = 0 ] && result=passed || result=failed
    keep_or_remove_files
    [ "$result" = passed ]
}
