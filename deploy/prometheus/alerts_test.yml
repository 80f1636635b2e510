# Cases for `promtool test rules alerts_test.yml`. Samples are a minute apart.

rule_files:
  - alerts.yml

tests:
  - interval: 1m
    input_series:
      - series: up{job="meshctl-server",instance="s1"}
        values: 0x20
      - series: up{job="meshctl-server",instance="s2"}
        values: 1x9 0 1x9
    alert_rule_test:
      - eval_time: 0m
        alertname: MeshctlServerDown
        exp_alerts: []
      - eval_time: 10m
        alertname: MeshctlServerDown
        exp_alerts:
          - exp_labels: {severity: warning, job: meshctl-server, instance: s1}
            exp_annotations:
              summary: Prometheus cannot reach the server s1.

  - interval: 1m
    input_series:
      - series: meshctl_raft_is_leader{instance="s1"}
        values: 1x5 0x15
      - series: meshctl_raft_is_leader{instance="s2"}
        values: 0x20
    alert_rule_test:
      - eval_time: 0m
        alertname: MeshctlNoLeader
        exp_alerts: []
      - eval_time: 10m
        alertname: MeshctlNoLeader
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: No server leads, so nothing can be scheduled or changed.

  - interval: 1m
    input_series:
      - series: nomad_nomad_autopilot_healthy{instance="s1"}
        values: 1 0x20
    alert_rule_test:
      - eval_time: 2m
        alertname: MeshctlVoterUnhealthy
        exp_alerts: []
      - eval_time: 10m
        alertname: MeshctlVoterUnhealthy
        exp_alerts:
          - exp_labels: {severity: warning, instance: s1}
            exp_annotations:
              summary: A voter is unhealthy; see `meshctl operator autopilot state`.

  - interval: 1m
    input_series:
      - series: meshctl_raft_term{instance="s1"}
        values: 1 2 2 2 3+1x20
    alert_rule_test:
      - eval_time: 2m
        alertname: MeshctlFrequentElections
        exp_alerts: []
      - eval_time: 10m
        alertname: MeshctlFrequentElections
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: The leader keeps changing; check the servers' disks and network.

  - interval: 1m
    input_series:
      - series: meshctl_raft_commit_index{instance="s1"}
        values: 0+1000x20
      - series: meshctl_raft_applied_index{instance="s1"}
        values: 0+500x20
    alert_rule_test:
      - eval_time: 2m
        alertname: MeshctlRaftLagging
        exp_alerts: []
      - eval_time: 10m
        alertname: MeshctlRaftLagging
        exp_alerts:
          - exp_labels: {severity: warning, instance: s1}
            exp_annotations:
              summary: The server s1 applies the Raft log too slowly.

  - interval: 1m
    input_series:
      - series: meshctl_disk_full{instance="s1"}
        values: 0x5 1x15
    alert_rule_test:
      - eval_time: 2m
        alertname: MeshctlServerDiskFull
        exp_alerts: []
      - eval_time: 10m
        alertname: MeshctlServerDiskFull
        exp_alerts:
          - exp_labels: {severity: critical, instance: s1}
            exp_annotations:
              summary: The disk of the Raft log is full on s1.

  - interval: 1m
    input_series:
      - series: meshctl_snapshot_failures_total{instance="s1"}
        values: 0x5 1x15
    alert_rule_test:
      - eval_time: 2m
        alertname: MeshctlSnapshotsFailing
        exp_alerts: []
      - eval_time: 10m
        alertname: MeshctlSnapshotsFailing
        exp_alerts:
          - exp_labels: {severity: warning, instance: s1}
            exp_annotations:
              summary: A scheduled snapshot has failed; see the leader's log.

  - interval: 1m
    input_series:
      - series: meshctl_traffic_folded_total{instance="s1"}
        values: 0+5x20
      - series: meshctl_traffic_reports_refused_total{instance="s1"}
        values: 0x20
    alert_rule_test:
      - eval_time: 2m
        alertname: MeshctlTrafficFiguresIncomplete
        exp_alerts: []
      - eval_time: 20m
        alertname: MeshctlTrafficFiguresIncomplete
        exp_alerts:
          - exp_labels: {severity: info, instance: s1}
            exp_annotations:
              summary: The traffic figures of s1 are incomplete, because its limits are reached.

  - interval: 1m
    input_series:
      - series: up{job="meshctl-agent",instance="n1"}
        values: 0x20
      - series: up{job="meshctl-agent",instance="n2"}
        values: 1x20
    alert_rule_test:
      - eval_time: 2m
        alertname: MeshctlAgentDown
        exp_alerts: []
      - eval_time: 10m
        alertname: MeshctlAgentDown
        exp_alerts:
          - exp_labels: {severity: warning, job: meshctl-agent, instance: n1}
            exp_annotations:
              summary: Prometheus cannot reach the agent of n1.

  - interval: 1m
    input_series:
      - series: meshctl_nodes{instance="s1",status="down"}
        values: 2x5 3x15
      - series: meshctl_nodes{instance="s1",status="ready"}
        values: 1+1x20
    alert_rule_test:
      - eval_time: 2m
        alertname: MeshctlNodesLost
        exp_alerts: []
      - eval_time: 10m
        alertname: MeshctlNodesLost
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: Nodes have gone down; see `meshctl node status`.

  - interval: 1m
    input_series:
      - series: meshctl_nodes_under_pressure{instance="s1",resource="disk"}
        values: 0x5 1x15
      - series: meshctl_nodes_under_pressure{instance="s1",resource="memory"}
        values: 0x20
    alert_rule_test:
      - eval_time: 2m
        alertname: MeshctlNodePressure
        exp_alerts: []
      - eval_time: 10m
        alertname: MeshctlNodePressure
        exp_alerts:
          - exp_labels: {severity: warning, resource: disk}
            exp_annotations:
              summary: Nodes are short of disk; see `meshctl node status`.

  - interval: 1m
    input_series:
      - series: nomad_client_host_disk_used_percent{instance="n1",disk="/dev/sda1"}
        values: 95x20
      - series: nomad_client_host_disk_used_percent{instance="n2",disk="/dev/sda1"}
        values: 80x20
    alert_rule_test:
      - eval_time: 2m
        alertname: MeshctlNodeDiskFilling
        exp_alerts: []
      - eval_time: 10m
        alertname: MeshctlNodeDiskFilling
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1, disk: /dev/sda1}
            exp_annotations:
              summary: "/dev/sda1 of n1 is more than 90 % full."

  - interval: 1m
    input_series:
      - series: meshctl_volume_disk_free_bytes{node="n1",volume="db"}
        values: 50x4 5x15
      - series: meshctl_volume_disk_size_bytes{node="n1",volume="db"}
        values: 100x20
      - series: meshctl_volume_backup_failed{node="n1",volume="db"}
        values: 0x4 1x15
      - series: meshctl_volume_backup_overdue{node="n1",volume="db"}
        values: 0x9 1x10
    alert_rule_test:
      - eval_time: 2m
        alertname: MeshctlVolumeBackupFailed
        exp_alerts: []
      - eval_time: 7m
        alertname: MeshctlVolumeBackupFailed
        exp_alerts:
          - exp_labels: {severity: warning, node: n1, volume: db}
            exp_annotations:
              summary: The backup of volume db on n1 has failed; see `meshctl volume status`.
      - eval_time: 7m
        alertname: MeshctlVolumeBackupOverdue
        exp_alerts: []
      - eval_time: 12m
        alertname: MeshctlVolumeBackupOverdue
        exp_alerts:
          - exp_labels: {severity: critical, node: n1, volume: db}
            exp_annotations:
              summary: The backup of volume db on n1 is overdue; see `meshctl volume status`.
      - eval_time: 7m
        alertname: MeshctlVolumeDiskFilling
        exp_alerts: []
      - eval_time: 12m
        alertname: MeshctlVolumeDiskFilling
        exp_alerts:
          - exp_labels: {severity: warning, node: n1, volume: db}
            exp_annotations:
              summary: The disk of volume db on n1 is more than 90 % full.

  - interval: 1m
    input_series:
      - series: meshctl_route_table_entries{instance="n1",table="backends"}
        values: 95x20
      - series: meshctl_route_table_capacity{instance="n1",table="backends"}
        values: 100x20
    alert_rule_test:
      - eval_time: 2m
        alertname: MeshctlBpfMapFilling
        exp_alerts: []
      - eval_time: 10m
        alertname: MeshctlBpfMapFilling
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1, table: backends}
            exp_annotations:
              summary: The BPF map backends of n1 is more than 90 % full.

  - interval: 1m
    input_series:
      - series: meshctl_log_sink_errors_total{instance="n1",sink="loki"}
        values: 0+2x20
      - series: meshctl_log_sink_errors_total{instance="n2",sink="loki"}
        values: 0x12 1x8
    alert_rule_test:
      - eval_time: 2m
        alertname: MeshctlLogSinkFailing
        exp_alerts: []
      - eval_time: 15m
        alertname: MeshctlLogSinkFailing
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1, sink: loki}
            exp_annotations:
              summary: n1 cannot ship task logs to loki; see the agent's log.

  - interval: 1m
    input_series:
      - series: meshctl_log_sink_lost_bytes_total{instance="n1",sink="loki"}
        values: 0x20
      - series: meshctl_log_sink_rejected_records_total{instance="n1",sink="loki"}
        values: 0x5 7x15
    alert_rule_test:
      - eval_time: 2m
        alertname: MeshctlLogsLost
        exp_alerts: []
      - eval_time: 10m
        alertname: MeshctlLogsLost
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1, sink: loki}
            exp_annotations:
              summary: Task logs of n1 have not reached loki.

  - interval: 1m
    input_series:
      - series: meshctl_ingress_spans_dropped_total{instance="n1",reason="queue_full"}
        values: 0+60x20
    alert_rule_test:
      - eval_time: 2m
        alertname: MeshctlSpansDropped
        exp_alerts: []
      - eval_time: 15m
        alertname: MeshctlSpansDropped
        exp_alerts:
          - exp_labels: {severity: info, instance: n1}
            exp_annotations:
              summary: The ingress of n1 drops spans; check the collector, or lower `sample_ratio`.

  - interval: 1m
    input_series:
      - series: meshctl_job_state{namespace="default",exported_job="web",state="degraded"}
        values: 1x6 stale
      - series: meshctl_job_state{namespace="default",exported_job="web",state="failed"}
        values: _x7 1x13
      - series: meshctl_job_state{namespace="default",exported_job="db",state="deploying"}
        values: 1x20
    alert_rule_test:
      - eval_time: 2m
        alertname: MeshctlJobUnhealthy
        exp_alerts: []
      - eval_time: 10m
        alertname: MeshctlJobUnhealthy
        exp_alerts:
          - exp_labels: {severity: warning, namespace: default, exported_job: web}
            exp_annotations:
              summary: The job web is degraded or has failed; `meshctl job status` names the cause.

  - interval: 1m
    input_series:
      - series: meshctl_job_state{namespace="default",exported_job="web",state="awaiting_promotion"}
        values: 1x70
    alert_rule_test:
      - eval_time: 2m
        alertname: MeshctlPromotionPending
        exp_alerts: []
      - eval_time: 65m
        alertname: MeshctlPromotionPending
        exp_alerts:
          - exp_labels: {severity: info, namespace: default, exported_job: web}
            exp_annotations:
              summary: The canaries of web have waited an hour for `meshctl job promote`.

  - interval: 1m
    input_series:
      - series: meshctl_periodic_job_last_due_timestamp_seconds{namespace="default",exported_job="report"}
        values: 200x400
      - series: meshctl_periodic_job_last_success_timestamp_seconds{namespace="default",exported_job="report"}
        values: 100x370 300x29
    alert_rule_test:
      - eval_time: 5h
        alertname: MeshctlPeriodicJobOverdue
        exp_alerts: []
      - eval_time: 365m
        alertname: MeshctlPeriodicJobOverdue
        exp_alerts:
          - exp_labels: {severity: warning, namespace: default, exported_job: report}
            exp_annotations:
              summary: The periodic job report has been due for six hours without a success.
      - eval_time: 380m
        alertname: MeshctlPeriodicJobOverdue
        exp_alerts: []

  - interval: 1m
    input_series:
      - series: meshctl_evaluations{instance="s1",status="blocked"}
        values: 1x20
    alert_rule_test:
      - eval_time: 2m
        alertname: MeshctlEvaluationsBlocked
        exp_alerts: []
      - eval_time: 20m
        alertname: MeshctlEvaluationsBlocked
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: Allocations cannot be placed; see `meshctl eval list`.

  - interval: 1m
    input_series:
      - series: nomad_client_allocs_restart{namespace="default",exported_job="web",task="app"}
        values: 0x3 1+1x17
      - series: nomad_client_allocs_restart{namespace="default",exported_job="db",task="app"}
        values: 0x5 1x15
    alert_rule_test:
      - eval_time: 2m
        alertname: MeshctlTaskRestarting
        exp_alerts: []
      - eval_time: 10m
        alertname: MeshctlTaskRestarting
        exp_alerts:
          - exp_labels: {severity: warning, namespace: default, exported_job: web, task: app}
            exp_annotations:
              summary: The task app of web keeps restarting.

  - interval: 1m
    input_series:
      - series: nomad_client_allocs_oom_killed{namespace="default",exported_job="web",task="app"}
        values: 0x5 1x15
    alert_rule_test:
      - eval_time: 2m
        alertname: MeshctlTaskOutOfMemory
        exp_alerts: []
      - eval_time: 10m
        alertname: MeshctlTaskOutOfMemory
        exp_alerts:
          - exp_labels: {severity: warning, namespace: default, exported_job: web, task: app}
            exp_annotations:
              summary: The task app of web was killed for lack of memory.

  - interval: 1m
    input_series:
      - series: meshctl_service_requests_total{service="web",result="5xx"}
        values: 0+10x20
      - series: meshctl_service_requests_total{service="web",result="ok"}
        values: 0+90x20
      - series: meshctl_service_requests_total{service="api",result="4xx"}
        values: 0+90x20
      - series: meshctl_service_requests_total{service="api",result="5xx"}
        values: 0+1x20
    alert_rule_test:
      - eval_time: 2m
        alertname: MeshctlServiceErrors
        exp_alerts: []
      - eval_time: 10m
        alertname: MeshctlServiceErrors
        exp_alerts:
          - exp_labels: {severity: critical, service: web}
            exp_annotations:
              summary: More than 5 % of the requests to web fail.

  - interval: 1m
    input_series:
      - series: meshctl_service_connections_total{caller="ingress",service="db",result="no_instance"}
        values: 0+10x20
      - series: meshctl_service_connections_total{caller="ingress",service="db",result="established"}
        values: 0+100x20
      - series: meshctl_service_connections_total{caller="node",service="db",result="failed"}
        values: 0+1x20
      - series: meshctl_service_connections_total{caller="node",service="db",result="established"}
        values: 0+100x20
    alert_rule_test:
      - eval_time: 2m
        alertname: MeshctlServiceUnreachable
        exp_alerts: []
      - eval_time: 10m
        alertname: MeshctlServiceUnreachable
        exp_alerts:
          - exp_labels: {severity: critical, caller: ingress, service: db}
            exp_annotations:
              summary: More than 5 % of the connections from ingress to db fail.

  - interval: 1m
    input_series:
      - series: meshctl_ingress_requests_total{route="shop.example/",status="503"}
        values: 0+10x20
      - series: meshctl_ingress_requests_total{route="shop.example/",status="200"}
        values: 0+90x20
      - series: meshctl_ingress_requests_total{route="/",status="404"}
        values: 0+90x20
    alert_rule_test:
      - eval_time: 2m
        alertname: MeshctlRouteErrors
        exp_alerts: []
      - eval_time: 10m
        alertname: MeshctlRouteErrors
        exp_alerts:
          - exp_labels: {severity: critical, route: shop.example/}
            exp_annotations:
              summary: The ingress answers more than 5 % of the requests for shop.example/ with 5xx.

  - interval: 1m
    input_series:
      - series: meshctl_ingress_certificate_expiry_timestamp_seconds{name="old"}
        values: 86400x70
      - series: meshctl_ingress_certificate_expiry_timestamp_seconds{name="short-lived"}
        values: 86400x30 90000x40
      - series: meshctl_ingress_certificate_expiry_timestamp_seconds{name="new"}
        values: 8640000x70
    alert_rule_test:
      - eval_time: 2m
        alertname: MeshctlCertificateExpiring
        exp_alerts: []
      - eval_time: 65m
        alertname: MeshctlCertificateExpiring
        exp_alerts:
          - exp_labels: {severity: warning, name: old}
            exp_annotations:
              summary: The certificate old expires within a week, and was not renewed today.

  - interval: 1m
    input_series:
      - series: meshctl_service_refusals_total{service="db",reason="expired_certificate"}
        values: 0+1x30
      - series: meshctl_service_refusals_total{service="db",reason="would_deny"}
        values: 0+9x30
      - series: meshctl_service_refusals_total{service="moved",reason="wrong_identity"}
        values: 0 1x30
    alert_rule_test:
      - eval_time: 5m
        alertname: MeshctlMeshIdentityRefused
        exp_alerts: []
      - eval_time: 20m
        alertname: MeshctlMeshIdentityRefused
        exp_alerts:
          - exp_labels: {severity: warning, service: db, reason: expired_certificate}
            exp_annotations:
              summary: Connections to db keep being refused as expired_certificate; see `meshctl route drops`.
