# An example: `prometheus --config.file=prometheus.yml`
global:
  scrape_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: firefly
    # The cluster of `ff up`: each process writes its address to a file.
    file_sd_configs:
      - files: ["/home/ann/.local/state/firefly/run/metrics/*.json"]
    # Several machines, with `[metrics] listen = "10.0.0.1:7600"` in each node.toml:
    # static_configs:
    #   - targets: ["10.0.0.1:7600", "10.0.0.2:7600", "10.0.0.3:7600"]
