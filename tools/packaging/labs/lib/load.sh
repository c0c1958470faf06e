# The load that runs during a lab's procedures. No call may fail, and its history must be linearizable.

# start_load NAME COMMAND..: starts a load. COMMAND is kvbench, with the arguments that lead it to the cluster.
start_load() {
    local folder=$lab/loads/$1
    rm -rf "$folder"
    install -d -m 777 "$folder"
    record_load "$folder" "${@:2}" </dev/null >"$lab/logs/load-$1.log" 2>&1 &
    eventually "the load $1 has made calls" grep " mixed " "$lab/logs/load-$1.log"
}

# A call gets half of its default timeout, so that it also fails in a short outage. `verify` reads each key at the end.
record_load() {
    local status=0
    "${@:2}" load mixed verify --keys 512 --reads-percent 50 --rate 100 --tasks 64 --timeout-ms 5000 --seconds 3600 \
        --per-second --stop-file "$1/stop" --history "$1/history.jsonl" --json "$1/report.json" --probe-dir "$1" ||
        status=$?
    echo "$status" >"$1/exit-code"
}

# check_load NAME: stops a load, and checks its calls.
check_load() {
    local folder=$lab/loads/$1
    [ ! -e "$folder/exit-code" ] || fail "the load $1 has ended early: $(tail -n 5 "$lab/logs/load-$1.log")"
    touch "$folder/stop"
    eventually "the load $1 has ended" test -s "$folder/exit-code"
    jq --compact-output '.phases[1] | {calls, slowest_ms: (.latency_us.max / 1000 | round), errors}' "$folder/report.json"
    [ "$(cat "$folder/exit-code")" = 0 ] || fail "calls of the load $1 have failed; see logs/load-$1.log"
    jq --exit-status '.phases[1].calls > 500' "$folder/report.json" >/dev/null || fail "the load $1 has made too few calls"
    lincheck "$folder/history.jsonl"
}

# active_protocol KVCTL..: prints the cluster's active protocol version.
active_protocol() { "$@" node list --json | jq --exit-status .protocol; }

# uses_protocol_above VERSION KVCTL..
uses_protocol_above() { meets ".protocol > $1" "${@:2}" node list --json; }
