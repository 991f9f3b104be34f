# Prometheus alerts for the agents' metrics ([agent] listen).
groups:
  - name: muster-units
    rules:
      - alert: MusterProblems
        expr: max by (severity) (muster_problems{severity!="planned"}) > 0
        for: 2m
        annotations:
          summary: "The cluster has {{ $value }} problems of severity {{ $labels.severity }}. Run muster status."
      - alert: MusterUnitFailed
        expr: sum by (instance) (muster_agent_units{state="failed"}) > 0
        for: 5m
        annotations:
          summary: "{{ $value }} units have failed on {{ $labels.instance }}. Run muster unit ls."
      - alert: MusterUnitsWaiting
        expr: max(muster_engine_units{state="waiting"}) > 0
        for: 10m
        annotations:
          summary: "{{ $value }} units are pending. Run muster unit ls for the reasons."
      - alert: MusterNobodyDecides
        expr: sum(muster_engine_leader) == 0
        for: 1m
        annotations:
          summary: No scheduler is active. Running units continue, but no unit is started or moved.
      - alert: MusterEngineRestless
        expr: sum(increase(muster_engine_tenures_total[15m])) > 3
        annotations:
          summary: The active scheduler changed more than three times in 15 minutes. Check the store and the network.
      - alert: MusterPlansSlow
        expr: histogram_quantile(0.99, sum by (le) (rate(muster_engine_plan_seconds_bucket[10m]))) > 1
        for: 10m
        annotations:
          summary: The 99th percentile of the scheduler's planning time exceeds 1 s.
      - alert: MusterMachineNotRegistered
        expr: muster_agent_registered == 0
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} is not registered: its agent cannot reach the store, or its machine ID is a duplicate."
      - alert: MusterUnitsDrifted
        expr: muster_agent_units_drifted > 0
        for: 1h
        annotations:
          summary: "{{ $value }} units were modified locally on {{ $labels.instance }}. Run muster unit drift."
