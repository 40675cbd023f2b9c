# promtool test rules namespaces.yml
# One job with the same instance in two namespaces. Each alert fires for prod, and only for prod.
rule_files: [../../../dashboards/tower-lock.rules.yml, ../../../dashboards/tower-lock.alerts.yml, ../../../dashboards/tower-lock.latency-slo.yml]
evaluation_interval: 5m
group_eval_order:
  - tower-lock.rules
  - tower-lock.job-rules
  - tower-lock.latency-rules
  - tower-lock.safety
  - tower-lock.release
  - tower-lock.leader
  - tower-lock.jobs
  - tower-lock.contention
  - tower-lock.store
  - tower-lock.slo
  - tower-lock.latency-slo
tests:
  - name: a loss names its namespace
    interval: 1m
    input_series:
      - {series: 'tower_lock_lost_total{cluster="eu",namespace="prod",job="shop",instance="a",lock="orders",reason="deleted"}', values: '0+1x60'}
      - {series: 'tower_lock_lost_total{cluster="eu",namespace="staging",job="shop",instance="a",lock="orders",reason="deleted"}', values: '0x60'}
    promql_expr_test:
      - expr: count by (cluster, namespace) (ALERTS{alertname="TowerLockLost",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{cluster="eu",namespace="prod"}', value: 1}]
  - name: requests without a lock name their namespace
    interval: 1m
    input_series:
      - {series: 'tower_lock_bypassed_total{cluster="eu",namespace="prod",job="shop",instance="a",lock="orders",reason="fail_open"}', values: '0+60x60'}
      - {series: 'tower_lock_bypassed_total{cluster="eu",namespace="staging",job="shop",instance="a",lock="orders",reason="fail_open"}', values: '0x60'}
    promql_expr_test:
      - expr: count by (cluster, namespace) (ALERTS{alertname="TowerLockBypassed",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{cluster="eu",namespace="prod"}', value: 1}]
  - name: locked requests in staging do not hide that prod locks nothing
    interval: 1m
    input_series:
      - {series: 'tower_lock_calls_total{cluster="eu",namespace="prod",job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+60x30 1800x30'}
      - {series: 'tower_lock_bypassed_total{cluster="eu",namespace="prod",job="shop",instance="a",lock="orders",reason="disabled"}', values: '0x30 0+60x30'}
      - {series: 'tower_lock_calls_total{cluster="eu",namespace="staging",job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+60000x60'}
      - {series: 'tower_lock_bypassed_total{cluster="eu",namespace="staging",job="shop",instance="a",lock="orders",reason="disabled"}', values: '0x60'}
    promql_expr_test:
      - expr: count by (cluster, namespace) (ALERTS{alertname="TowerLockNotLocking",alertstate="firing"})
        eval_time: 50m
        exp_samples: [{labels: '{cluster="eu",namespace="prod"}', value: 1}]
  - name: contention in staging does not hide that prod has none
    interval: 1m
    input_series:
      - {series: 'tower_lock_acquisitions_total{cluster="eu",namespace="prod",job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+60x420'}
      - {series: 'tower_lock_contention_total{cluster="eu",namespace="prod",job="shop",instance="a",lock="orders"}', values: '0+6x360 2160x60'}
      - {series: 'tower_lock_acquisitions_total{cluster="eu",namespace="staging",job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+60x420'}
      - {series: 'tower_lock_contention_total{cluster="eu",namespace="staging",job="shop",instance="a",lock="orders"}', values: '0+6x420'}
    promql_expr_test:
      - expr: count by (cluster, namespace) (ALERTS{alertname="TowerLockContentionGone",alertstate="firing"})
        eval_time: 6h45m
        exp_samples: [{labels: '{cluster="eu",namespace="prod"}', value: 1}]
  - name: requests in staging do not hide that prod has none
    interval: 1m
    input_series:
      - {series: 'tower_lock_build_info{cluster="eu",namespace="prod",job="shop",instance="a"}', values: '1x1980'}
      - {series: 'tower_lock_acquisitions_total{cluster="eu",namespace="prod",job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+60x1900 114000x80'}
      - {series: 'tower_lock_calls_total{cluster="eu",namespace="prod",job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+60x1900 114000x80'}
      - {series: 'tower_lock_build_info{cluster="eu",namespace="staging",job="shop",instance="a"}', values: '1x1980'}
      - {series: 'tower_lock_acquisitions_total{cluster="eu",namespace="staging",job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+60x1980'}
      - {series: 'tower_lock_calls_total{cluster="eu",namespace="staging",job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+60x1980'}
    promql_expr_test:
      - expr: count by (cluster, namespace) (ALERTS{alertname="TowerLockRequestsGone",alertstate="firing"})
        eval_time: 32h30m
        exp_samples: [{labels: '{cluster="eu",namespace="prod"}', value: 1}]
  - name: a leader in staging does not hide that prod has none
    interval: 1m
    input_series:
      - {series: 'tower_lock_leader{cluster="eu",namespace="prod",job="shop",instance="a",lock="orders"}', values: '0x60'}
      - {series: 'tower_lock_leader{cluster="eu",namespace="staging",job="shop",instance="a",lock="orders"}', values: '1x60'}
    promql_expr_test:
      - expr: count by (cluster, namespace) (ALERTS{alertname="TowerLockNoLeader",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{cluster="eu",namespace="prod"}', value: 1}]
  - name: acquisitions in staging do not hide that prod rejects everything
    interval: 1m
    input_series:
      - {series: 'tower_lock_rejections_total{cluster="eu",namespace="prod",job="shop",instance="a",lock="orders",status="500"}', values: '0+60x60'}
      - {series: 'tower_lock_calls_total{cluster="eu",namespace="prod",job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0x60'}
      - {series: 'tower_lock_rejections_total{cluster="eu",namespace="staging",job="shop",instance="a",lock="orders",status="500"}', values: '0+60x60'}
      - {series: 'tower_lock_calls_total{cluster="eu",namespace="staging",job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+60000x60'}
    promql_expr_test:
      - expr: count by (cluster, namespace) (ALERTS{alertname="TowerLockAllRejected",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{cluster="eu",namespace="prod"}', value: 1}]
  - name: traffic in staging does not dilute the refusals of prod
    interval: 1m
    input_series:
      - {series: 'tower_lock_calls_total{cluster="eu",namespace="prod",job="shop",instance="a",lock="orders",outcome="contended"}', values: '0+60x60'}
      - {series: 'tower_lock_calls_total{cluster="eu",namespace="prod",job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+60x60'}
      - {series: 'tower_lock_calls_total{cluster="eu",namespace="staging",job="shop",instance="a",lock="orders",outcome="contended"}', values: '0x60'}
      - {series: 'tower_lock_calls_total{cluster="eu",namespace="staging",job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+60000x60'}
    promql_expr_test:
      - expr: count by (cluster, namespace) (ALERTS{alertname="TowerLockRequestsRefused",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{cluster="eu",namespace="prod"}', value: 1}]
  - name: a long hold names its namespace
    interval: 1m
    input_series:
      - {series: 'tower_lock_oldest_hold_seconds{cluster="eu",namespace="prod",job="shop",instance="a",lock="orders"}', values: '700x60'}
      - {series: 'tower_lock_oldest_hold_seconds{cluster="eu",namespace="staging",job="shop",instance="a",lock="orders"}', values: '1x60'}
    promql_expr_test:
      - expr: count by (cluster, namespace) (ALERTS{alertname="TowerLockHeldLeak",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{cluster="eu",namespace="prod"}', value: 1}]
  - name: a key without expiry names its namespace
    interval: 1m
    input_series:
      - {series: 'tower_lock_keys_without_expiry_total{cluster="eu",namespace="prod",job="shop",instance="a",lock="orders"}', values: '0+1x60'}
      - {series: 'tower_lock_keys_without_expiry_total{cluster="eu",namespace="staging",job="shop",instance="a",lock="orders"}', values: '0x60'}
    promql_expr_test:
      - expr: count by (cluster, namespace) (ALERTS{alertname="TowerLockKeyWithoutExpiry",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{cluster="eu",namespace="prod"}', value: 1}]
  - name: restarts at the same address in staging do not hide a silent instance of prod
    interval: 1m
    input_series:
      - {series: 'up{cluster="eu",namespace="prod",job="shop",instance="a"}', values: '1x5 0x55'}
      - {series: 'tower_lock_build_info{cluster="eu",namespace="prod",job="shop",instance="a"}', values: '1x5 stale'}
      - {series: 'tower_lock_acquisitions_total{cluster="eu",namespace="prod",job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+60x5 stale'}
      - {series: 'up{cluster="eu",namespace="staging",job="shop",instance="a"}', values: '1x60'}
      - {series: 'tower_lock_build_info{cluster="eu",namespace="staging",job="shop",instance="a"}', values: '1x60'}
      - {series: 'tower_lock_acquisitions_total{cluster="eu",namespace="staging",job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+60x6 0+60x6 0+60x6'}
    promql_expr_test:
      - expr: count by (cluster, namespace) (ALERTS{alertname="TowerLockInstanceSilent",alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{cluster="eu",namespace="prod"}', value: 1}]
  - name: a store that is down names its namespace
    interval: 1m
    input_series:
      - {series: 'tower_lock_store_up{cluster="eu",namespace="prod",job="shop",instance="a",store="default"}', values: '0x60'}
      - {series: 'tower_lock_store_up{cluster="eu",namespace="staging",job="shop",instance="a",store="default"}', values: '1x60'}
    promql_expr_test:
      - expr: count by (cluster, namespace) (ALERTS{alertname="TowerLockStoreDown",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{cluster="eu",namespace="prod"}', value: 1}]
  - name: a store that refuses names its namespace
    interval: 1m
    input_series:
      - {series: 'tower_lock_store_errors_total{cluster="eu",namespace="prod",job="shop",instance="a",store="default",operation="acquire",kind="oom"}', values: '0+1x60'}
      - {series: 'tower_lock_store_errors_total{cluster="eu",namespace="staging",job="shop",instance="a",store="default",operation="acquire",kind="oom"}', values: '0x60'}
    promql_expr_test:
      - expr: count by (cluster, namespace) (ALERTS{alertname="TowerLockStoreRefuses",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{cluster="eu",namespace="prod"}', value: 1}]
  - name: fast commands in staging do not dilute the slow ones of prod
    interval: 1m
    input_series:
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{cluster="eu",namespace="prod",job="shop",instance="a",store="default",outcome="ok",le="0.1"}', values: '0x60'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{cluster="eu",namespace="prod",job="shop",instance="a",store="default",outcome="ok",le="0.25"}', values: '0+60x60'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{cluster="eu",namespace="prod",job="shop",instance="a",store="default",outcome="ok",le="+Inf"}', values: '0+60x60'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{cluster="eu",namespace="staging",job="shop",instance="a",store="default",outcome="ok",le="0.1"}', values: '0+60000x60'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{cluster="eu",namespace="staging",job="shop",instance="a",store="default",outcome="ok",le="0.25"}', values: '0+60000x60'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{cluster="eu",namespace="staging",job="shop",instance="a",store="default",outcome="ok",le="+Inf"}', values: '0+60000x60'}
    promql_expr_test:
      - expr: count by (cluster, namespace) (ALERTS{alertname="TowerLockStoreSlow",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{cluster="eu",namespace="prod"}', value: 1}]
  - name: renewals in staging do not dilute the failed ones of prod
    interval: 1m
    input_series:
      - {series: 'tower_lock_renewals_total{cluster="eu",namespace="prod",job="shop",instance="a",lock="orders",outcome="error"}', values: '0+60x60'}
      - {series: 'tower_lock_renewals_total{cluster="eu",namespace="prod",job="shop",instance="a",lock="orders",outcome="renewed"}', values: '0+60x60'}
      - {series: 'tower_lock_renewals_total{cluster="eu",namespace="staging",job="shop",instance="a",lock="orders",outcome="error"}', values: '0x60'}
      - {series: 'tower_lock_renewals_total{cluster="eu",namespace="staging",job="shop",instance="a",lock="orders",outcome="renewed"}', values: '0+60000x60'}
    promql_expr_test:
      - expr: count by (cluster, namespace) (ALERTS{alertname="TowerLockRenewalsFailing",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{cluster="eu",namespace="prod"}', value: 1}]
  - name: releases in staging do not dilute the failed ones of prod
    interval: 1m
    input_series:
      - {series: 'tower_lock_releases_total{cluster="eu",namespace="prod",job="shop",instance="a",lock="orders",outcome="error"}', values: '0+60x60'}
      - {series: 'tower_lock_releases_total{cluster="eu",namespace="prod",job="shop",instance="a",lock="orders",outcome="released"}', values: '0+60x60'}
      - {series: 'tower_lock_releases_total{cluster="eu",namespace="staging",job="shop",instance="a",lock="orders",outcome="error"}', values: '0x60'}
      - {series: 'tower_lock_releases_total{cluster="eu",namespace="staging",job="shop",instance="a",lock="orders",outcome="released"}', values: '0+60000x60'}
    promql_expr_test:
      - expr: count by (cluster, namespace) (ALERTS{alertname="TowerLockReleasesFailing",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{cluster="eu",namespace="prod"}', value: 1}]
  - name: pushes that have ended in prod do not warn for staging, which never had any
    interval: 1m
    input_series:
      - {series: 'tower_lock_watch_up{cluster="eu",namespace="prod",job="shop",instance="a",store="default"}', values: '1x10 0x50'}
      - {series: 'tower_lock_watch_up{cluster="eu",namespace="staging",job="shop",instance="a",store="default"}', values: '0x60'}
    promql_expr_test:
      - expr: count by (cluster, namespace) (ALERTS{alertname="TowerLockWatchDown",alertstate="firing"})
        eval_time: 45m
        exp_samples: [{labels: '{cluster="eu",namespace="prod"}', value: 1}]
  - name: metrics in staging do not hide that prod has none
    interval: 1m
    input_series:
      - {series: 'tower_lock_build_info{cluster="eu",namespace="prod",job="shop",instance="a"}', values: '1x10 stale'}
      - {series: 'up{cluster="eu",namespace="prod",job="shop",instance="a"}', values: '1x60'}
      - {series: 'tower_lock_build_info{cluster="eu",namespace="staging",job="shop",instance="a"}', values: '1x60'}
      - {series: 'up{cluster="eu",namespace="staging",job="shop",instance="a"}', values: '1x60'}
    promql_expr_test:
      - expr: count by (cluster, namespace) (ALERTS{alertname="TowerLockMetricsMissing",alertstate="firing"})
        eval_time: 45m
        exp_samples: [{labels: '{cluster="eu",namespace="prod"}', value: 1}]
  - name: buckets at the same address in staging do not hide that prod has none
    interval: 1m
    input_series:
      - {series: 'tower_lock_store_operation_duration_seconds_count{cluster="eu",namespace="prod",job="shop",instance="a",store="default"}', values: '0x60'}
      - {series: 'tower_lock_store_operation_duration_seconds_count{cluster="eu",namespace="staging",job="shop",instance="a",store="default"}', values: '0x60'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{cluster="eu",namespace="staging",job="shop",instance="a",store="default",le="0.1"}', values: '0x60'}
    promql_expr_test:
      - expr: count by (cluster, namespace) (ALERTS{alertname="TowerLockBucketsMissing",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{cluster="eu",namespace="prod"}', value: 1}]
  - name: traffic in staging does not dilute the errors of prod, in any window
    interval: 1m
    input_series:
      - {series: 'tower_lock_calls_total{cluster="eu",namespace="prod",job="shop",instance="a",lock="orders",outcome="error"}', values: '0+30x220'}
      - {series: 'tower_lock_calls_total{cluster="eu",namespace="prod",job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+60x220'}
      - {series: 'tower_lock_calls_total{cluster="eu",namespace="staging",job="shop",instance="a",lock="orders",outcome="error"}', values: '0x220'}
      - {series: 'tower_lock_calls_total{cluster="eu",namespace="staging",job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+60000x220'}
    promql_expr_test:
      - expr: count by (cluster, namespace) (ALERTS{alertname="TowerLockErrorBudgetBurn",alertstate="firing"})
        eval_time: 3h30m
        exp_samples: [{labels: '{cluster="eu",namespace="prod"}', value: 4}]
  - name: traffic in staging does not dilute the slow acquisitions of prod, in any window
    interval: 1m
    input_series:
      - {series: 'tower_lock_acquire_duration_seconds_bucket{cluster="eu",namespace="prod",job="shop",instance="a",lock="orders",outcome="acquired",le="0.25"}', values: '0+30x220'}
      - {series: 'tower_lock_acquire_duration_seconds_count{cluster="eu",namespace="prod",job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+60x220'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{cluster="eu",namespace="staging",job="shop",instance="a",lock="orders",outcome="acquired",le="0.25"}', values: '0+60000x220'}
      - {series: 'tower_lock_acquire_duration_seconds_count{cluster="eu",namespace="staging",job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+60000x220'}
    promql_expr_test:
      - expr: count by (cluster, namespace) (ALERTS{alertname="TowerLockLatencyBudgetBurn",alertstate="firing"})
        eval_time: 3h30m
        exp_samples: [{labels: '{cluster="eu",namespace="prod"}', value: 4}]
  - name: successes in staging do not hide that a job fails in prod
    interval: 1m
    input_series:
      - {series: 'tower_lock_job_runs_total{cluster="eu",namespace="prod",job="shop",instance="a",lock="bills",outcome="failed"}', values: '0+1x60'}
      - {series: 'tower_lock_job_runs_total{cluster="eu",namespace="staging",job="shop",instance="a",lock="bills",outcome="succeeded"}', values: '0+60x60'}
    promql_expr_test:
      - expr: count by (cluster, namespace) (ALERTS{alertname="TowerLockJobFailing",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{cluster="eu",namespace="prod"}', value: 1}]
  - name: a run in staging does not hide that a job is overdue in prod
    interval: 1m
    input_series:
      - {series: 'tower_lock_job_last_success_timestamp_seconds{cluster="eu",namespace="prod",job="shop",instance="a",lock="bills"}', values: '0x60'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{cluster="eu",namespace="prod",job="shop",instance="a",lock="bills"}', values: '900x60'}
      - {series: 'tower_lock_job_period_seconds{cluster="eu",namespace="prod",job="shop",instance="a",lock="bills"}', values: '3600x60'}
      - {series: 'tower_lock_held{cluster="eu",namespace="prod",job="shop",instance="a",lock="bills"}', values: '0x60'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{cluster="eu",namespace="staging",job="shop",instance="a",lock="bills"}', values: '600x60'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{cluster="eu",namespace="staging",job="shop",instance="a",lock="bills"}', values: '4500x60'}
      - {series: 'tower_lock_job_period_seconds{cluster="eu",namespace="staging",job="shop",instance="a",lock="bills"}', values: '3600x60'}
      - {series: 'tower_lock_held{cluster="eu",namespace="staging",job="shop",instance="a",lock="bills"}', values: '2x60'}
    promql_expr_test:
      - expr: count by (cluster, namespace) (ALERTS{alertname="TowerLockJobOverdue",alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{cluster="eu",namespace="prod"}', value: 1}]
  # "Adapt the rules" in dashboards/README.md. In `split`, the canary has its own job label. Instance a leads,
  # and runs `bills` from before its deadline at 5 minutes. `mails` fails once on the canary, and then succeeds on a.
  - name: canary raises leader and job alerts only if its labels differ from those of the instance that does the work
    interval: 1m
    input_series:
      - {series: 'tower_lock_leader{namespace="split",job="shop",instance="a",lock="outbox"}', values: '1x20'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{namespace="split",job="shop",instance="a",lock="bills"}', values: '300x20'}
      - {series: 'tower_lock_job_period_seconds{namespace="split",job="shop",instance="a",lock="bills"}', values: '86400x20'}
      - {series: 'tower_lock_held{namespace="split",job="shop",instance="a",lock="bills"}', values: '1x20'}
      - {series: 'tower_lock_job_runs_total{namespace="split",job="shop",instance="a",lock="mails",outcome="succeeded"}', values: '0x4 1x15'}
      - {series: 'tower_lock_leader{namespace="split",job="canary",instance="b",lock="outbox"}', values: '0x20'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{namespace="split",job="canary",instance="b",lock="bills"}', values: '300x20'}
      - {series: 'tower_lock_job_period_seconds{namespace="split",job="canary",instance="b",lock="bills"}', values: '86400x20'}
      - {series: 'tower_lock_held{namespace="split",job="canary",instance="b",lock="bills"}', values: '0x20'}
      - {series: 'tower_lock_job_runs_total{namespace="split",job="canary",instance="b",lock="mails",outcome="failed"}', values: '0x4 1x15'}
      - {series: 'tower_lock_leader{namespace="same",job="shop",instance="a",lock="outbox"}', values: '1x20'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{namespace="same",job="shop",instance="a",lock="bills"}', values: '300x20'}
      - {series: 'tower_lock_job_period_seconds{namespace="same",job="shop",instance="a",lock="bills"}', values: '86400x20'}
      - {series: 'tower_lock_held{namespace="same",job="shop",instance="a",lock="bills"}', values: '1x20'}
      - {series: 'tower_lock_job_runs_total{namespace="same",job="shop",instance="a",lock="mails",outcome="succeeded"}', values: '0x4 1x15'}
      - {series: 'tower_lock_leader{namespace="same",job="shop",instance="b",lock="outbox"}', values: '0x20'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{namespace="same",job="shop",instance="b",lock="bills"}', values: '300x20'}
      - {series: 'tower_lock_job_period_seconds{namespace="same",job="shop",instance="b",lock="bills"}', values: '86400x20'}
      - {series: 'tower_lock_held{namespace="same",job="shop",instance="b",lock="bills"}', values: '0x20'}
      - {series: 'tower_lock_job_runs_total{namespace="same",job="shop",instance="b",lock="mails",outcome="failed"}', values: '0x4 1x15'}
    promql_expr_test:
      - expr: count by (alertname, namespace, job) (ALERTS{alertname=~"TowerLockNoLeader|TowerLockJob.+",alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="TowerLockNoLeader",namespace="split",job="canary"}', value: 1}
          - {labels: '{alertname="TowerLockJobOverdue",namespace="split",job="canary"}', value: 1}
          - {labels: '{alertname="TowerLockJobFailing",namespace="split",job="canary"}', value: 1}
