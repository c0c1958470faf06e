#!/usr/bin/env bash
# Writes the archive that README.md describes. Needs jq, zstd, and the ports 17401 to 17403 on loopback.
#
# Usage: make.sh DIR_WITH_KVNODE_AND_KVCTL ARCHIVE
set -euo pipefail
PATH=$(realpath "$1"):$PATH
archive=$(realpath "$2")
dir=$(mktemp -d)
trap 'jobs -p | xargs -r kill -9; wait; rm -rf "$dir"' EXIT
cd "$dir"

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
}

printf '[store]\nsegment_mib = 4\n' >node.toml
for node in 1 2 3; do
    kvnode --tls --config node.toml --name db$node --data-dir db$node --listen 127.0.0.1:1740$node --stores 2 \
        --cores 1 --pin none --spin-us 0 --join-token-file join.token 2>db$node.log &
done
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
kvctl shard split s1.0
kvctl keyspace drop dropped --yes
kvctl compact

write_data wal
kvctl del table/2
kvctl put table/3 overwritten
sleep 6
mkdir expected
kvctl backup create backup --json >expected/backup.json
kvctl scan --json >expected/default.jsonl
kvctl scan --json --keyspace orders >expected/orders.jsonl
kvctl get wal/key --keyspace carts -r 3 --json >expected/cart.json
kvctl keyspace list --json >expected/keyspaces.json
kvctl cluster settings --json >expected/settings.json

# SIGKILL leaves the second half of the data only in the WALs.
jobs -p | xargs kill -9
wait
echo "These keys and credentials were made for tests only. They are public, and protect nothing." >TEST-KEYS-ONLY
tar --create --sort=name --owner=0 --group=0 --numeric-owner TEST-KEYS-ONLY db? backup expected ./*.credential |
    zstd -19 --long=27 >"$archive"
