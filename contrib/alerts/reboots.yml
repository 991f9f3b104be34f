# Prometheus alerts for the metrics of `muster rebootd` ([rebootd] listen and metrics).
groups:
  - name: muster-reboots
    rules:
      - alert: MusterRolloutStopped
        expr: max by (group) (muster_reboot_stopped) > 0
        annotations:
          summary: A machine of group {{ $labels.group }} is unhealthy after its reboot and blocks the rollout. Run muster reboot status.
      - alert: MusterRebootOverdue
        expr: muster_reboot_required_for_seconds > 14 * 86400
        annotations:
          summary: "{{ $labels.instance }} has been waiting for its reboot for two weeks."
      - alert: MusterRebootLockHeld
        expr: max by (group) (muster_reboot_lock_holders) > 0 and max by (group) (changes(muster_reboot_lock_holders[2h])) == 0
        for: 2h
        annotations:
          summary: The reboot lock of group {{ $labels.group }} has been held for hours. Run muster reboot status.
      - alert: MusterRebootsPaused
        expr: max by (group) (muster_reboot_paused) > 0
        for: 7d
        annotations:
          summary: The reboots of group {{ $labels.group }} have been paused for a week.
