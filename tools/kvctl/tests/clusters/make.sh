#!/usr/bin/env bash
# Writes an archive that README.md describes. Needs jq, zstd, and the ports 17401 to 17404 on loopback.
#
# Usage: make.sh DIR_WITH_KVNODE_AND_KVCTL ARCHIVE
set -euo pipefail
PATH=$(realpath "$1"):$PATH
archive=$(realpath "$2")
dir=$(mktemp -d)
trap 'jobs -p | xargs -r kill -9; wait; rm -rf "$dir"' EXIT
cd "$dir"

# Starts the node with the number $1. The other arguments are flags.
start_node() {
    kvnode --tls --config node.toml --name "db$1" --data-dir "db$1" --listen "127.0.0.1:1740$1" --stores 2 \
        --cores 1 --pin none --spin-us 0 "${@:2}" 2>"db$1.log" &
}

# Writes the same changes to each keyspace, under keys that start with $1.
write_data() {
    local keyspace key=$1/key
    for keyspace in default orders; do
        seq 100 | jq -c --arg p "$1" '{key: "\($p)/\(.)", value: ("value \(.) " * .)}' |
            kvctl import --keyspace $keyspace
    done
    jq -nc --arg p "$1" '{key: "\($p)/binary", value_base64: "AP8K"}, {key: "\($p)/empty", value: ""}' | kvctl import
    kvctl del "$1/1"
    kvctl put "$1/expired" gone --ttl 5s
    kvctl put "$1/expiring" stays --ttl 36500d
    kvctl increment "$1/number" 42

    kvctl put "$key" milk --keyspace carts --via db1 -w 3
    kvctl put "$key" eggs --keyspace carts --via db2 -w 3
    kvctl put "$key" old --keyspace pages --via db1 -w 3
    kvctl put "$key" new --keyspace pages --via db2 -w 3
    kvctl add "$key" lsm raft rust --keyspace tags -w 3
    kvctl remove "$key" raft --keyspace tags -w 3
    kvctl increment "$key" 10 --keyspace likes --via db1 -w 3
    kvctl increment "$key" -3 --keyspace likes --via db3 -w 3
    for keyspace in carts pages; do
        kvctl put "$1/deleted" gone --keyspace $keyspace -w 3
        kvctl del "$1/deleted" --keyspace $keyspace -w 3
    done

    # The keys lie in all shards.
    kvctl atomic --keyspace ledger $(seq -f "put $1/%g 10" 16)
    kvctl atomic --keyspace ledger if-absent "$1/0" del "$1/1" $(seq -f "increment $1/%g 5" 2 16)
    kvctl put "$1/expired" gone --keyspace pages --ttl 5s -w 3
    kvctl put "$1/expiring" stays --keyspace pages --ttl 36500d -w 3
}

printf '[store]\nsegment_mib = 4\n' >node.toml
for node in 1 2 3; do start_node $node --join-token-file join.token; done
kvctl cluster init --data-dir db1 --shards 2 --join-token-out join.token
export RINGKV_SEEDS=127.0.0.1:17401 RINGKV_CREDENTIAL_FILE=admin.credential
until kvctl node list --json | jq -e '[.nodes[].replicas] == [2, 2, 2]'; do sleep 1; done
kvctl moves --wait

kvctl cluster settings --replace-after 3h
kvctl keyspace create orders --routing prefix:/ --watch 365d
kvctl keyspace create dropped
for pair in carts:siblings pages:lww tags:set likes:counter; do
    kvctl keyspace create "${pair%:*}" --mode eventual --resolve "${pair#*:}" --shards 2
done
kvctl keyspace create ledger --watch 365d --size-limit 1GiB
kvctl node token --join-token-out spare.token
start_node 4 --join-token-file spare.token --weight 0
until kvctl node list --json | jq -e '.nodes | length == 4'; do sleep 1; done
# The eviction replaces the CA. The old CA's signature of the new one ends, so no credential may depend on it.
kvctl node evict db4 --force
wait $! || true
kvctl tls repin admin.credential
kvctl token create reader --grant read --credential-out reader.credential
kvctl token create shop --grant write:orders --grant read:default --ttl 36500d --credential-out shop.credential
kvctl token create monitor --grant monitor --credential-out monitor.credential
kvctl token create expired --grant admin --ttl 5s --credential-out expired.credential
kvctl token create revoked --grant admin --credential-out revoked.credential
kvctl token revoke revoked
until kvctl status; do sleep 1; done

write_data table
kvctl put key gone --keyspace dropped
kvctl backup create backup
head -c 32 /dev/urandom | base64 >backup.key
kvctl backup create encrypted --key-file backup.key
kvctl put timer due --keyspace ledger --ttl 60s
kvctl shard split s1.0
kvctl keyspace drop dropped --yes
kvctl compact

write_data wal
kvctl del table/2
kvctl put table/3 overwritten
sleep 6
mkdir expected
kvctl backup create backup --json | jq 'del(.read_shards)' >expected/backup.json
kvctl scan --json >expected/default.jsonl
kvctl scan --json --keyspace orders >expected/orders.jsonl
kvctl get wal/key --keyspace carts -r 3 --json >expected/cart.json
# The sizes and the rates are measurements.
kvctl keyspace list --json |
    jq 'del(.keyspaces[] | .size_bytes, .size_is_complete, .reads_per_s, .writes_per_s)' >expected/keyspaces.json
kvctl cluster settings --json >expected/settings.json
kvctl verify
kvctl scan --json --keyspace ledger | jq -c 'select(.key != "timer")' >expected/ledger.jsonl
kvctl watch timer --keyspace ledger --limit 0 >expected/cursor.json
# This key must expire only after the nodes have stopped.
kvctl get timer --keyspace ledger

# SIGKILL leaves the second half of the data only in the WALs.
jobs -p | xargs kill -9
wait
echo "These keys and credentials were made for tests only. They are public, and protect nothing." >TEST-KEYS-ONLY
rm -rf db4 ./*.log ./*.token node.toml
tar --create --sort=name --owner=0 --group=0 --numeric-owner ./* | zstd -19 --long=27 >"$archive"
