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
  - name: tower-lock.job-rules
    rules:
      # The series of run_once appear with its first call, and increase() misses the run that a new
      # series begins with. So a series that is younger than the window counts with its whole value.
      - record: job_lock_outcome:tower_lock_job_runs:increase15m
        expr: |
          sum by (cluster, namespace, job, lock, outcome) (
            (last_over_time(tower_lock_job_runs_total[15m]) unless tower_lock_job_runs_total offset 15m)
            or
            increase(tower_lock_job_runs_total[15m])
          )
      # A new process knows of no success, and expects the first tick after its start. Without a
      # memory, each deployment would hide a missed tick. So the next two rules read their own last
      # value. They record only while the job has an instance, and forget it after a day without one.
      #
      # A success in the future comes from a wrong clock. Remembering it would hide all real ones.
      - record: job_lock:tower_lock_job_last_success_timestamp_seconds:max
        expr: |
          max by (cluster, namespace, job, lock) (
            tower_lock_job_last_success_timestamp_seconds
            or
            last_over_time(job_lock:tower_lock_job_last_success_timestamp_seconds:max[1d]) <= time()
          )
          and on (cluster, namespace, job, lock)
          tower_lock_job_deadline_timestamp_seconds
      # The first of these that exists:
      # 1. +Inf, if the schedule has ended;
      # 2. the deadline of the instances that have seen the newest success. Others may have missed the
      #    end of a long run. The greatest deadline ever seen would be wrong for a shorter schedule;
      # 3. the remembered deadline, except +Inf, because a deployment can give the job a new schedule;
      # 4. the deadline of any instance.
      - record: job_lock:tower_lock_job_deadline_timestamp_seconds:max
        expr: |
          (
            max by (cluster, namespace, job, lock) (tower_lock_job_deadline_timestamp_seconds) == +Inf
            or
            max by (cluster, namespace, job, lock) (
              tower_lock_job_deadline_timestamp_seconds
              and
              (tower_lock_job_last_success_timestamp_seconds > 0)
              == on (cluster, namespace, job, lock) group_left ()
              job_lock:tower_lock_job_last_success_timestamp_seconds:max
            )
            or
            last_over_time(job_lock:tower_lock_job_deadline_timestamp_seconds:max[1d]) < +Inf
            or
            max by (cluster, namespace, job, lock) (tower_lock_job_deadline_timestamp_seconds)
          )
          and on (cluster, namespace, job, lock)
          tower_lock_job_deadline_timestamp_seconds
