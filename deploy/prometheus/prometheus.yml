# Prometheus configuration for Velo. Set `http.metrics` in each node's velo.toml: metrics = "0.0.0.0:7439"
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [velo.rules.yml]
scrape_configs:
  # The rules and dashboards expect this job name.
  - job_name: velo
    static_configs:
      - targets: [node1:7439, node2:7439, node3:7439]
