# Prometheus alerts for the store's metrics (/metrics on the client port).
groups:
  - name: muster-store
    rules:
      - alert: MusterStoreWithoutLeader
        expr: etcd_server_has_leader == 0
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} has no leader with a quorum and cannot accept writes."
      - alert: MusterStoreRestless
        expr: increase(etcd_server_leader_changes_seen_total[15m]) > 3
        annotations:
          summary: The store's leader changed more than three times in 15 minutes. Check the members' disks and the network.
      - alert: MusterDiskSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m]))) > 0.5
        for: 10m
        annotations:
          summary: "The 99th percentile of fsync latency on {{ $labels.instance }} exceeds 0.5 s."
      - alert: MusterWritesHeld
        expr: increase(muster_disk_writes_held_total[10m]) > 0
        annotations:
          summary: "{{ $labels.instance }} delayed writes because its disk or CPU is too slow for the load."
      - alert: MusterWritesFailed
        expr: rate(etcd_server_proposals_failed_total[5m]) > 0.05
        for: 10m
        annotations:
          summary: Writes to the store are timing out.
      - alert: MusterMemberBehind
        expr: etcd_server_proposals_committed_total - etcd_server_proposals_applied_total > 10000
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} has more than 10,000 committed log entries left to apply."
      - alert: MusterCertificateEnds
        expr: muster_tls_certificate_seconds_left < 6 * 86400
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}. Run muster cert ls."
      - alert: MusterStoreAlarm
        expr: muster_v3_alarms > 0
        annotations:
          summary: The store has raised an alarm, and v3 writes fail. Run muster status.
