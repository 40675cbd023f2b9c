# Optional latency objective: 99 % of successful acquisitions within 250 ms. Load it only if that is your
# objective; 0.25 has to stay an edge of the buckets. For another edge, replace each matcher of le, and the texts.
# Prometheus 3 stores the edge 1 as 1.0, so match a whole number in both spellings: le=~"1([.]0)?"
groups:
  - name: tower-lock.latency-rules
    rules:
      - record: job_lock:tower_lock_slow_per_acquired:ratio_rate5m
        expr: |
          1 -
          sum by (cluster, namespace, job, lock) (rate(tower_lock_acquire_duration_seconds_bucket{outcome="acquired", le="0.25"}[5m]))
          /
          (sum by (cluster, namespace, job, lock) (rate(tower_lock_acquire_duration_seconds_count{outcome="acquired"}[5m])) > 0)
      - record: job_lock:tower_lock_slow_per_acquired:ratio_rate30m
        expr: |
          1 -
          sum by (cluster, namespace, job, lock) (rate(tower_lock_acquire_duration_seconds_bucket{outcome="acquired", le="0.25"}[30m]))
          /
          (sum by (cluster, namespace, job, lock) (rate(tower_lock_acquire_duration_seconds_count{outcome="acquired"}[30m])) > 0)
      - record: job_lock:tower_lock_slow_per_acquired:ratio_rate1h
        expr: |
          1 -
          sum by (cluster, namespace, job, lock) (rate(tower_lock_acquire_duration_seconds_bucket{outcome="acquired", le="0.25"}[1h]))
          /
          (sum by (cluster, namespace, job, lock) (rate(tower_lock_acquire_duration_seconds_count{outcome="acquired"}[1h])) > 0)
      - record: job_lock:tower_lock_slow_per_acquired:ratio_rate2h
        expr: |
          1 -
          sum by (cluster, namespace, job, lock) (rate(tower_lock_acquire_duration_seconds_bucket{outcome="acquired", le="0.25"}[2h]))
          /
          (sum by (cluster, namespace, job, lock) (rate(tower_lock_acquire_duration_seconds_count{outcome="acquired"}[2h])) > 0)
      - record: job_lock:tower_lock_slow_per_acquired:ratio_rate6h
        expr: |
          1 -
          sum by (cluster, namespace, job, lock) (rate(tower_lock_acquire_duration_seconds_bucket{outcome="acquired", le="0.25"}[6h]))
          /
          (sum by (cluster, namespace, job, lock) (rate(tower_lock_acquire_duration_seconds_count{outcome="acquired"}[6h])) > 0)
      - record: job_lock:tower_lock_slow_per_acquired:ratio_rate1d
        expr: |
          1 -
          sum by (cluster, namespace, job, lock) (rate(tower_lock_acquire_duration_seconds_bucket{outcome="acquired", le="0.25"}[1d]))
          /
          (sum by (cluster, namespace, job, lock) (rate(tower_lock_acquire_duration_seconds_count{outcome="acquired"}[1d])) > 0)
      - record: job_lock:tower_lock_slow_per_acquired:ratio_rate3d
        expr: |
          1 -
          sum by (cluster, namespace, job, lock) (rate(tower_lock_acquire_duration_seconds_bucket{outcome="acquired", le="0.25"}[3d]))
          /
          (sum by (cluster, namespace, job, lock) (rate(tower_lock_acquire_duration_seconds_count{outcome="acquired"}[3d])) > 0)
  - name: tower-lock.latency-slo
    rules:
      - alert: TowerLockLatencyBudgetBurn
        expr: |
          job_lock:tower_lock_slow_per_acquired:ratio_rate1h > (14.4 * 0.01)
          and on (cluster, namespace, job, lock)
          job_lock:tower_lock_slow_per_acquired:ratio_rate5m > (14.4 * 0.01)
          and on (cluster, namespace, job, lock)
          sum by (cluster, namespace, job, lock) (increase(tower_lock_acquire_duration_seconds_count{outcome="acquired"}[1h]))
          - sum by (cluster, namespace, job, lock) (increase(tower_lock_acquire_duration_seconds_bucket{outcome="acquired",le="0.25"}[1h]))
          > 10
        for: 2m
        labels:
          severity: critical
          long: 1h
          short: 5m
        annotations:
          summary: Too many requests wait over 250 ms for their lock.
          description: >-
            {{ $value | humanizePercentage }} of the requests that got lock {{ $labels.lock }} in {{ $labels.job }} waited over 250 ms in the last hour. The objective allows 1%. Check whether Redis is slow, or handlers hold the lock for too long.
          runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlocklatencybudgetburn
      - alert: TowerLockLatencyBudgetBurn
        expr: |
          job_lock:tower_lock_slow_per_acquired:ratio_rate6h > (6 * 0.01)
          and on (cluster, namespace, job, lock)
          job_lock:tower_lock_slow_per_acquired:ratio_rate30m > (6 * 0.01)
          and on (cluster, namespace, job, lock)
          sum by (cluster, namespace, job, lock) (increase(tower_lock_acquire_duration_seconds_count{outcome="acquired"}[6h]))
          - sum by (cluster, namespace, job, lock) (increase(tower_lock_acquire_duration_seconds_bucket{outcome="acquired",le="0.25"}[6h]))
          > 10
          # A slow spell that has paged and ended stays in the 30 minutes. It must not page again.
          unless on (cluster, namespace, job, lock)
          (
            last_over_time(ALERTS{alertname="TowerLockLatencyBudgetBurn",alertstate="firing",long="1h"}[30m])
            unless ALERTS{alertname="TowerLockLatencyBudgetBurn",alertstate="firing",long="1h"}
          )
        for: 15m
        labels:
          severity: critical
          long: 6h
          short: 30m
        annotations:
          summary: Too many requests wait over 250 ms for their lock.
          description: >-
            {{ $value | humanizePercentage }} of the requests that got lock {{ $labels.lock }} in {{ $labels.job }} waited over 250 ms in the last 6 hours. The objective allows 1%. Check whether Redis is slow, or handlers hold the lock for too long.
          runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlocklatencybudgetburn
      - alert: TowerLockLatencyBudgetBurn
        expr: |
          job_lock:tower_lock_slow_per_acquired:ratio_rate1d > (3 * 0.01)
          and on (cluster, namespace, job, lock)
          job_lock:tower_lock_slow_per_acquired:ratio_rate2h > (3 * 0.01)
          and on (cluster, namespace, job, lock)
          sum by (cluster, namespace, job, lock) (increase(tower_lock_acquire_duration_seconds_count{outcome="acquired"}[1d]))
          - sum by (cluster, namespace, job, lock) (increase(tower_lock_acquire_duration_seconds_bucket{outcome="acquired",le="0.25"}[1d]))
          > 10
        for: 1h
        labels:
          severity: warning
          long: 1d
          short: 2h
        annotations:
          summary: Too many requests wait over 250 ms for their lock.
          description: >-
            {{ $value | humanizePercentage }} of the requests that got lock {{ $labels.lock }} in {{ $labels.job }} waited over 250 ms in the last day. The objective allows 1%. Check whether Redis is slow, or handlers hold the lock for too long.
          runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlocklatencybudgetburn
      - alert: TowerLockLatencyBudgetBurn
        expr: |
          job_lock:tower_lock_slow_per_acquired:ratio_rate3d > (1 * 0.01)
          and on (cluster, namespace, job, lock)
          job_lock:tower_lock_slow_per_acquired:ratio_rate6h > (1 * 0.01)
          and on (cluster, namespace, job, lock)
          sum by (cluster, namespace, job, lock) (increase(tower_lock_acquire_duration_seconds_count{outcome="acquired"}[3d]))
          - sum by (cluster, namespace, job, lock) (increase(tower_lock_acquire_duration_seconds_bucket{outcome="acquired",le="0.25"}[3d]))
          > 10
        for: 3h
        labels:
          severity: warning
          long: 3d
          short: 6h
        annotations:
          summary: Too many requests wait over 250 ms for their lock.
          description: >-
            {{ $value | humanizePercentage }} of the requests that got lock {{ $labels.lock }} in {{ $labels.job }} waited over 250 ms in the last 3 days. The objective allows 1%. Check whether Redis is slow, or handlers hold the lock for too long.
          runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlocklatencybudgetburn
