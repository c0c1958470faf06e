# A Prometheus configuration for one ringkv cluster. See docs/operate/monitoring.md.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  # Give each cluster its own job, with a name that starts with `ringkv`.
  - job_name: ringkv
    static_configs:
      # List every node. A node serves /metrics on its only port.
      - targets: ["127.0.0.1:7401", "127.0.0.1:7402", "127.0.0.1:7403"]
