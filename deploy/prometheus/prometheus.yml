# Scrapes a meshctl cluster. See docs/operate/monitoring.md.
# Paths are relative to this file. Set the servers' addresses, and add ca.pem, metrics.token and consul.token.

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # The servers are listed by hand, so that they are still watched when the catalog is unavailable.
  - job_name: meshctl-server
    scheme: https
    tls_config:
      ca_file: ca.pem
    # Without ACLs, remove `authorization`.
    authorization:
      credentials_file: metrics.token
    metrics_path: /v1/metrics
    params:
      format: [prometheus]
      # Remove this line if your dashboards use nomad_nomad_job_summary_*.
      names: [strict]
    static_configs:
      - targets: [s1.example:4646, s2.example:4646, s3.example:4646]

  # An agent's metrics include those of its ingress, DNS server and service mesh.
  - job_name: meshctl-agent
    scheme: https
    tls_config:
      ca_file: ca.pem
    # Without ACLs, remove `authorization`.
    authorization:
      credentials_file: metrics.token
    metrics_path: /v1/metrics
    params:
      format: [prometheus]
      names: [strict]
    # Debian's build of Prometheus lacks this discovery; use `static_configs` there.
    consul_sd_configs:
      # Consul's API of the agent on this machine. Without ACLs, remove `authorization`.
      - server: 127.0.0.1:8500
        services: [nomad-client]
        authorization:
          credentials_file: consul.token
    relabel_configs:
      - source_labels: [__meta_consul_node]
        target_label: instance
