# Scrapes a cluster of the AWS module, in place of prometheus.yml. See docs/install/aws.md.
# Set the region and the cluster's name, here `meshctl`, in both jobs. Prometheus needs ec2:DescribeInstances.

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: meshctl-server
    scheme: https
    # Each machine signs its own certificate. Prometheus sends no token.
    tls_config:
      insecure_skip_verify: true
    metrics_path: /v1/metrics
    params:
      format: [prometheus]
      # Remove this line if your dashboards use nomad_nomad_job_summary_*.
      names: [strict]
    ec2_sd_configs:
      - region: eu-west-1
        port: 4646
        filters:
          - { name: "tag:meshctl-servers", values: [meshctl] }
          - { name: instance-state-name, values: [running] }
    relabel_configs:
      - source_labels: [__meta_ec2_instance_id]
        target_label: instance

  - job_name: meshctl-agent
    scheme: https
    tls_config:
      insecure_skip_verify: true
    metrics_path: /v1/metrics
    params:
      format: [prometheus]
      names: [strict]
    ec2_sd_configs:
      - region: eu-west-1
        port: 4646
        filters:
          - { name: "tag:meshctl-cluster", values: [meshctl] }
          - { name: tag-key, values: [meshctl-datacenter] }
          - { name: instance-state-name, values: [running] }
    relabel_configs:
      - source_labels: [__meta_ec2_instance_id]
        target_label: instance
