# Recording rules for the locks of tower-redis-lock. Load this file before tower-lock.alerts.yml.
# Every denominator ends in "> 0": a lock without traffic gives no sample instead of NaN.
# All rules and alerts keep the labels cluster and namespace. Where the targets lack them, they have no effect.
groups:
  - name: tower-lock.rules
    rules:
      - record: job_lock:tower_lock_errors_per_acquisitions:ratio_rate5m
        expr: |
          sum by (cluster, namespace, job, lock) (rate(tower_lock_acquisitions_total{outcome="error"}[5m]))
          /
          (sum by (cluster, namespace, job, lock) (rate(tower_lock_acquisitions_total{outcome!="cancelled"}[5m])) > 0)
      - record: job_lock:tower_lock_errors_per_acquisitions:ratio_rate30m
        expr: |
          sum by (cluster, namespace, job, lock) (rate(tower_lock_acquisitions_total{outcome="error"}[30m]))
          /
          (sum by (cluster, namespace, job, lock) (rate(tower_lock_acquisitions_total{outcome!="cancelled"}[30m])) > 0)
      - record: job_lock:tower_lock_errors_per_acquisitions:ratio_rate1h
        expr: |
          sum by (cluster, namespace, job, lock) (rate(tower_lock_acquisitions_total{outcome="error"}[1h]))
          /
          (sum by (cluster, namespace, job, lock) (rate(tower_lock_acquisitions_total{outcome!="cancelled"}[1h])) > 0)
      - record: job_lock:tower_lock_errors_per_acquisitions:ratio_rate2h
        expr: |
          sum by (cluster, namespace, job, lock) (rate(tower_lock_acquisitions_total{outcome="error"}[2h]))
          /
          (sum by (cluster, namespace, job, lock) (rate(tower_lock_acquisitions_total{outcome!="cancelled"}[2h])) > 0)
      - record: job_lock:tower_lock_errors_per_acquisitions:ratio_rate6h
        expr: |
          sum by (cluster, namespace, job, lock) (rate(tower_lock_acquisitions_total{outcome="error"}[6h]))
          /
          (sum by (cluster, namespace, job, lock) (rate(tower_lock_acquisitions_total{outcome!="cancelled"}[6h])) > 0)
      - record: job_lock:tower_lock_errors_per_acquisitions:ratio_rate1d
        expr: |
          sum by (cluster, namespace, job, lock) (rate(tower_lock_acquisitions_total{outcome="error"}[1d]))
          /
          (sum by (cluster, namespace, job, lock) (rate(tower_lock_acquisitions_total{outcome!="cancelled"}[1d])) > 0)
      - record: job_lock:tower_lock_errors_per_acquisitions:ratio_rate3d
        expr: |
          sum by (cluster, namespace, job, lock) (rate(tower_lock_acquisitions_total{outcome="error"}[3d]))
          /
          (sum by (cluster, namespace, job, lock) (rate(tower_lock_acquisitions_total{outcome!="cancelled"}[3d])) > 0)
      - record: job_lock:tower_lock_acquisitions:rate5m
        expr: |
          sum by (cluster, namespace, job, lock) (rate(tower_lock_acquisitions_total[5m]))
      - record: job_lock_reason:tower_lock_bypassed:rate5m
        expr: |
          sum by (cluster, namespace, job, lock, reason) (rate(tower_lock_bypassed_total[5m]))
      - record: job_lock:tower_lock_refused_per_acquisitions:ratio_rate5m
        expr: |
          sum by (cluster, namespace, job, lock) (rate(tower_lock_acquisitions_total{outcome=~"contended|queue_full|cancelled"}[5m]))
          /
          (sum by (cluster, namespace, job, lock) (rate(tower_lock_acquisitions_total[5m])) > 0.1)
      - record: job_lock:tower_lock_contention_per_acquisitions:ratio_rate30m
        expr: |
          sum by (cluster, namespace, job, lock) (rate(tower_lock_contention_total[30m]))
          /
          (sum by (cluster, namespace, job, lock) (rate(tower_lock_acquisitions_total[30m])) > 0)
