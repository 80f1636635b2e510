# Alerts for one meshctl cluster. Test changes with `promtool test rules alerts_test.yml`.
# Prometheus renames the label `job` of meshctl's metrics to `exported_job`.

groups:
  - name: meshctl-servers
    rules:
      - alert: MeshctlServerDown
        expr: up{job="meshctl-server"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Prometheus cannot reach the server {{ $labels.instance }}."

      - alert: MeshctlNoLeader
        expr: max(meshctl_raft_is_leader) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: No server leads, so nothing can be scheduled or changed.

      - alert: MeshctlVoterUnhealthy
        expr: nomad_nomad_autopilot_healthy == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A voter is unhealthy; see `meshctl operator autopilot state`.

      - alert: MeshctlFrequentElections
        expr: max(delta(meshctl_raft_term[15m])) > 3
        labels:
          severity: warning
        annotations:
          summary: The leader keeps changing; check the servers' disks and network.

      - alert: MeshctlRaftLagging
        expr: meshctl_raft_commit_index - meshctl_raft_applied_index > 1000
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The server {{ $labels.instance }} applies the Raft log too slowly."

      - alert: MeshctlServerDiskFull
        expr: meshctl_disk_full == 1
        labels:
          severity: critical
        annotations:
          summary: "The disk of the Raft log is full on {{ $labels.instance }}."

      - alert: MeshctlSnapshotsFailing
        expr: increase(meshctl_snapshot_failures_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: A scheduled snapshot has failed; see the leader's log.

      - alert: MeshctlTrafficFiguresIncomplete
        expr: rate(meshctl_traffic_folded_total[5m]) > 0 or rate(meshctl_traffic_reports_refused_total[5m]) > 0
        for: 15m
        labels:
          severity: info
        annotations:
          summary: "The traffic figures of {{ $labels.instance }} are incomplete, because its limits are reached."

  - name: meshctl-nodes
    rules:
      - alert: MeshctlAgentDown
        expr: up{job="meshctl-agent"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Prometheus cannot reach the agent of {{ $labels.instance }}."

      - alert: MeshctlNodesLost
        expr: max(delta(meshctl_nodes{status="down"}[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: Nodes have gone down; see `meshctl node status`.

      - alert: MeshctlNodePressure
        expr: max by (resource) (meshctl_nodes_under_pressure) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Nodes are short of {{ $labels.resource }}; see `meshctl node status`."

      - alert: MeshctlNodeDiskFilling
        expr: nomad_client_host_disk_used_percent > 90
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.disk }} of {{ $labels.instance }} is more than 90 % full."

      - alert: MeshctlVolumeDiskFilling
        expr: meshctl_volume_disk_free_bytes / meshctl_volume_disk_size_bytes < 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The disk of volume {{ $labels.volume }} on {{ $labels.node }} is more than 90 % full."

      - alert: MeshctlVolumeBackupFailed
        expr: meshctl_volume_backup_failed == 1 or meshctl_volume_backups_broken > 0
        labels:
          severity: warning
        annotations:
          summary: "The backup of volume {{ $labels.volume }} on {{ $labels.node }} has failed; see `meshctl volume status`."

      - alert: MeshctlVolumeBackupOverdue
        expr: meshctl_volume_backup_overdue == 1
        labels:
          severity: critical
        annotations:
          summary: "The backup of volume {{ $labels.volume }} on {{ $labels.node }} is overdue; see `meshctl volume status`."

      - alert: MeshctlBpfMapFilling
        expr: meshctl_route_table_entries / meshctl_route_table_capacity > 0.9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The BPF map {{ $labels.table }} of {{ $labels.instance }} is more than 90 % full."

      - alert: MeshctlLogSinkFailing
        expr: rate(meshctl_log_sink_errors_total[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot ship task logs to {{ $labels.sink }}; see the agent's log."

      - alert: MeshctlLogsLost
        expr: |
          increase(meshctl_log_sink_lost_bytes_total[15m]) > 0
            or increase(meshctl_log_sink_rejected_records_total[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "Task logs of {{ $labels.instance }} have not reached {{ $labels.sink }}."

      - alert: MeshctlSpansDropped
        expr: sum by (instance) (rate(meshctl_ingress_spans_dropped_total[5m])) > 0
        for: 10m
        labels:
          severity: info
        annotations:
          summary: "The ingress of {{ $labels.instance }} drops spans; check the collector, or lower `sample_ratio`."

  - name: meshctl-jobs
    rules:
      - alert: MeshctlJobUnhealthy
        expr: max by (namespace, exported_job) (meshctl_job_state{state=~"degraded|failed"})
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The job {{ $labels.exported_job }} is degraded or has failed; `meshctl job status` names the cause."

      # Also for runs that hang, find no node, or are skipped. Raise `for` if a run takes longer.
      - alert: MeshctlPeriodicJobOverdue
        expr: >-
          max by (namespace, exported_job) (meshctl_periodic_job_last_due_timestamp_seconds)
          > max by (namespace, exported_job) (meshctl_periodic_job_last_success_timestamp_seconds)
        for: 6h
        labels:
          severity: warning
        annotations:
          summary: "The periodic job {{ $labels.exported_job }} has been due for six hours without a success."

      - alert: MeshctlPromotionPending
        expr: max by (namespace, exported_job) (meshctl_job_state{state="awaiting_promotion"})
        for: 1h
        labels:
          severity: info
        annotations:
          summary: "The canaries of {{ $labels.exported_job }} have waited an hour for `meshctl job promote`."

      - alert: MeshctlEvaluationsBlocked
        expr: max(meshctl_evaluations{status="blocked"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Allocations cannot be placed; see `meshctl eval list`.

      - alert: MeshctlTaskRestarting
        expr: sum by (namespace, exported_job, task) (increase(nomad_client_allocs_restart[15m])) > 3
        labels:
          severity: warning
        annotations:
          summary: "The task {{ $labels.task }} of {{ $labels.exported_job }} keeps restarting."

      - alert: MeshctlTaskOutOfMemory
        expr: sum by (namespace, exported_job, task) (increase(nomad_client_allocs_oom_killed[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "The task {{ $labels.task }} of {{ $labels.exported_job }} was killed for lack of memory."

  - name: meshctl-traffic
    rules:
      - alert: MeshctlServiceErrors
        expr: |
          sum by (service) (rate(meshctl_service_requests_total{result=~"5xx|failed"}[5m]))
            / sum by (service) (rate(meshctl_service_requests_total[5m])) > 0.05
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "More than 5 % of the requests to {{ $labels.service }} fail."

      - alert: MeshctlServiceUnreachable
        expr: |
          sum by (caller, service) (rate(meshctl_service_connections_total{result!="established"}[5m]))
            / sum by (caller, service) (rate(meshctl_service_connections_total[5m])) > 0.05
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "More than 5 % of the connections from {{ $labels.caller }} to {{ $labels.service }} fail."

      - alert: MeshctlRouteErrors
        expr: |
          sum by (route) (rate(meshctl_ingress_requests_total{status=~"5.."}[5m]))
            / sum by (route) (rate(meshctl_ingress_requests_total[5m])) > 0.05
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The ingress answers more than 5 % of the requests for {{ $labels.route }} with 5xx."

      - alert: MeshctlCertificateExpiring
        expr: |
          min by (name) (meshctl_ingress_certificate_expiry_timestamp_seconds) - time() < 7 * 86400
            and on (name) changes(meshctl_ingress_certificate_expiry_timestamp_seconds[1d]) == 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "The certificate {{ $labels.name }} expires within a week, and was not renewed today."

      - alert: MeshctlMeshIdentityRefused
        expr: |
          sum by (service, reason) (increase(meshctl_service_refusals_total{reason!~"denied|would_deny"}[10m])) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Connections to {{ $labels.service }} keep being refused as {{ $labels.reason }}; see `meshctl route drops`."
