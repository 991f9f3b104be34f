# Prometheus alerts for the heartbeat metrics of `muster dns` ([dns] metrics).
groups:
  - name: muster-heartbeats
    rules:
      - alert: MusterServiceGone
        # Fires for at most a day, because the service may have been removed on purpose after the loss.
        expr: muster_heartbeat_alive == 0 and increase(muster_heartbeat_lost_total[1d]) > 0
        for: 1m
        annotations:
          summary: Service {{ $labels.service }} lost a heartbeat and has no live instances. Run muster heartbeat ls.
      - alert: MusterHeartbeatLost
        expr: increase(muster_heartbeat_lost_total[5m]) > 0
        annotations:
          summary: A heartbeat of {{ $labels.service }} was lost. Run muster unit ls.
      - alert: MusterHeartbeatFlapping
        expr: increase(muster_heartbeat_back_total[30m]) > 3
        annotations:
          summary: "The heartbeat of {{ $labels.service }} was lost and recovered more than three times in 30 minutes."
      - alert: MusterHeartbeatLate
        expr: delta(muster_heartbeat_late[30m]) > 3
        annotations:
          summary: "Heartbeats of {{ $labels.service }} are often late: the service stalls, or its HeartbeatTTL= is too short."
