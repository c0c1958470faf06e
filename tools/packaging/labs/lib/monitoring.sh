# A real Prometheus with the shipped alert rules, and the queries of the dashboard's first row.

readonly prometheus_address=127.0.0.1:9091

# start_prometheus: starts a server with the scrape jobs on standard input. Its intervals and the `for` durations of the
# rules are shortened.
start_prometheus() {
    local folder=$lab/prometheus
    mkdir -p "$folder"
    sed 's/  for: .*/  for: 4s/' "$root/tools/monitoring/alerts.yml" >"$folder/alerts.yml"
    cat >"$folder/prometheus.yml" <<EOF
global: {scrape_interval: 2s, evaluation_interval: 2s}
rule_files: [alerts.yml]
scrape_configs:
$(cat)
EOF
    daemon prometheus prometheus --config.file "$folder/prometheus.yml" --storage.tsdb.path "$folder/data" \
        --web.listen-address "$prometheus_address"
    echo $! >"$folder/pid"
}

stop_prometheus() { kill "$(cat "$lab/prometheus/pid")"; }

# query EXPRESSION: prints the results as a JSON array.
query() {
    curl -fsS "http://$prometheus_address/api/v1/query" --data-urlencode "query=$1" | jq .data.result
}

# Prints the panels of the first row as one JSON object. A panel without a value has null.
panels() {
    local title expression
    jq -r '.panels[] | select(.type == "stat") | .title, .targets[0].expr' "$root/tools/monitoring/grafana.json" |
        sed 's/$job/ringkv/g; s/$__rate_interval/10s/g' |
        while read -r title && read -r expression; do
            query "$expression" | jq --arg title "$title" '{($title): (.[0].value[1] | if . then tonumber else . end)}'
        done | jq --slurp --compact-output add
}

# panels_show CONDITION: waits until the panels meet a condition of jq.
panels_show() {
    eventually "the panels show $1" meets "$1" panels
    panels
}

# alerts_are CONDITION: waits until the names of the firing alerts about availability meet a condition of jq.
alerts_are() {
    eventually "the alerts are $1" meets "$1" alerts
    alerts
}

alerts() {
    query 'ALERTS{alertstate="firing", alertname=~"Ringkv(Node|Shards|Meta|Metrics).*"}' |
        jq --compact-output 'map(.metric.alertname) | unique'
}

monitoring_shows_health() {
    panels_show '."Nodes ready" == 3 and .Keys > 0 and ."Data on disk" > 0
        and ([."Nodes down", ."Stores not serving", ."Disks full", .Leaderless, ."Under-replicated"] | all(. == 0))'
    alerts_are 'length == 0'
}

# monitoring_shows_two_nodes_down ALERT: ALERT is the alert about the nodes themselves. No panel may have a value that
# looks healthy, or that only the remaining node has contributed to.
monitoring_shows_two_nodes_down() {
    panels_show '."Nodes ready" == 0 and ."Nodes down" == 2 and .Leaderless >= 16 and ."Under-replicated" >= 16
        and ([."Stores not serving", ."Disks full", .Keys, ."Data on disk"] | all(. == null))'
    alerts_are "contains([\"$1\", \"RingkvShardsLeaderless\", \"RingkvShardsUnderReplicated\"])"
}
