# promtool test rules slow.yml
# The cases that last for days, evaluated every 15 minutes; the others are in alerts.yml.
rule_files: [../../../dashboards/tower-lock.rules.yml, ../../../dashboards/tower-lock.alerts.yml, ../../../dashboards/tower-lock.latency-slo.yml]
evaluation_interval: 15m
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
  # Clean for 8 hours, then 3 % for four; each window is read when it covers a known part of that.
  - name: a step of errors or of slow requests shows, short windows
    interval: 1m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+100x480 48000+47x240'}
      - {series: 'tower_lock_calls_total{job="shop",instance="b",lock="orders",outcome="contended"}', values: '0+0x480 0+30x240'}
      - {series: 'tower_lock_calls_total{job="shop",instance="b",lock="orders",outcome="queue_full"}', values: '0+0x480 0+20x240'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="error"}', values: '0+0x480 0+3x240'}
      - {series: 'tower_lock_calls_total{job="shop",instance="b",lock="orders",outcome="error"}', values: '0+0x480 0+0x240'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="cancelled"}', values: '0+900x480 432000+900x240'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="orders",outcome="acquired",le="0.25"}', values: '0+50x480 24000+47x240'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+50x480 24000+50x240'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="b",lock="orders",outcome="acquired",le="0.25"}', values: '0+50x480 24000+50x240'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="b",lock="orders",outcome="acquired"}', values: '0+50x480 24000+50x240'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="orders",outcome="contended",le="0.25"}', values: '0+0x480 0+0x240'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="orders",outcome="contended"}', values: '0+500x480 240000+500x240'}
    promql_expr_test:
      - expr: sum(job_lock:tower_lock_errors_per_acquisitions:ratio_rate5m > bool 0.0299) - sum(job_lock:tower_lock_errors_per_acquisitions:ratio_rate5m > bool 0.0301)
        eval_time: 8h15m
        exp_samples: [{labels: '{}', value: 1}]
      - expr: sum(job_lock:tower_lock_errors_per_acquisitions:ratio_rate30m > bool 0.0122) - sum(job_lock:tower_lock_errors_per_acquisitions:ratio_rate30m > bool 0.0155)
        eval_time: 8h15m
        exp_samples: [{labels: '{}', value: 1}]
      - expr: sum(job_lock:tower_lock_errors_per_acquisitions:ratio_rate1h > bool 0.0142) - sum(job_lock:tower_lock_errors_per_acquisitions:ratio_rate1h > bool 0.0158)
        eval_time: 8h30m
        exp_samples: [{labels: '{}', value: 1}]
      - expr: sum(job_lock:tower_lock_errors_per_acquisitions:ratio_rate2h > bool 0.0146) - sum(job_lock:tower_lock_errors_per_acquisitions:ratio_rate2h > bool 0.0155)
        eval_time: 9h
        exp_samples: [{labels: '{}', value: 1}]
      - expr: sum(job_lock:tower_lock_errors_per_acquisitions:ratio_rate6h > bool 0.0147) - sum(job_lock:tower_lock_errors_per_acquisitions:ratio_rate6h > bool 0.0153)
        eval_time: 11h
        exp_samples: [{labels: '{}', value: 1}]
      - expr: sum(job_lock:tower_lock_slow_per_acquired:ratio_rate5m > bool 0.0299) - sum(job_lock:tower_lock_slow_per_acquired:ratio_rate5m > bool 0.0301)
        eval_time: 8h15m
        exp_samples: [{labels: '{}', value: 1}]
      - expr: sum(job_lock:tower_lock_slow_per_acquired:ratio_rate30m > bool 0.0122) - sum(job_lock:tower_lock_slow_per_acquired:ratio_rate30m > bool 0.0155)
        eval_time: 8h15m
        exp_samples: [{labels: '{}', value: 1}]
      - expr: sum(job_lock:tower_lock_slow_per_acquired:ratio_rate1h > bool 0.0142) - sum(job_lock:tower_lock_slow_per_acquired:ratio_rate1h > bool 0.0158)
        eval_time: 8h30m
        exp_samples: [{labels: '{}', value: 1}]
      - expr: sum(job_lock:tower_lock_slow_per_acquired:ratio_rate2h > bool 0.0146) - sum(job_lock:tower_lock_slow_per_acquired:ratio_rate2h > bool 0.0155)
        eval_time: 9h
        exp_samples: [{labels: '{}', value: 1}]
      - expr: sum(job_lock:tower_lock_slow_per_acquired:ratio_rate6h > bool 0.0147) - sum(job_lock:tower_lock_slow_per_acquired:ratio_rate6h > bool 0.0153)
        eval_time: 11h
        exp_samples: [{labels: '{}', value: 1}]
  # Clean for 84 hours, then 3 % for four.
  - name: a step of errors or of slow requests shows, long windows
    interval: 30m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+100x168 16800+47x12'}
      - {series: 'tower_lock_calls_total{job="shop",instance="b",lock="orders",outcome="contended"}', values: '0+0x168 0+30x12'}
      - {series: 'tower_lock_calls_total{job="shop",instance="b",lock="orders",outcome="queue_full"}', values: '0+0x168 0+20x12'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="error"}', values: '0+0x168 0+3x12'}
      - {series: 'tower_lock_calls_total{job="shop",instance="b",lock="orders",outcome="error"}', values: '0+0x168 0+0x12'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="cancelled"}', values: '0+900x168 151200+900x12'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="orders",outcome="acquired",le="0.25"}', values: '0+50x168 8400+47x12'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+50x168 8400+50x12'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="b",lock="orders",outcome="acquired",le="0.25"}', values: '0+50x168 8400+50x12'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="b",lock="orders",outcome="acquired"}', values: '0+50x168 8400+50x12'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="orders",outcome="contended",le="0.25"}', values: '0+0x168 0+0x12'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="orders",outcome="contended"}', values: '0+500x168 84000+500x12'}
    promql_expr_test:
      - expr: sum(job_lock:tower_lock_errors_per_acquisitions:ratio_rate1d > bool 0.0043) - sum(job_lock:tower_lock_errors_per_acquisitions:ratio_rate1d > bool 0.00454)
        eval_time: 88h
        exp_samples: [{labels: '{}', value: 1}]
      - expr: sum(job_lock:tower_lock_errors_per_acquisitions:ratio_rate3d > bool 0.00144) - sum(job_lock:tower_lock_errors_per_acquisitions:ratio_rate3d > bool 0.001476)
        eval_time: 88h
        exp_samples: [{labels: '{}', value: 1}]
      - expr: sum(job_lock:tower_lock_slow_per_acquired:ratio_rate1d > bool 0.0043) - sum(job_lock:tower_lock_slow_per_acquired:ratio_rate1d > bool 0.0046)
        eval_time: 88h
        exp_samples: [{labels: '{}', value: 1}]
      - expr: sum(job_lock:tower_lock_slow_per_acquired:ratio_rate3d > bool 0.00144) - sum(job_lock:tower_lock_slow_per_acquired:ratio_rate3d > bool 0.0015)
        eval_time: 88h
        exp_samples: [{labels: '{}', value: 1}]
  # Three clean days, then 0.25 % for 36 hours: the three-day share passes 0.1 % after 29 hours; 3 h later it fires.
  - name: a slow burn warns before the budget is gone and ends with its short window
    interval: 30m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+10000x144 1440000+9975x72 2158200+10000x20'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="error"}', values: '0x144 0+25x72 1800x20'}
    alert_rule_test:
      - {eval_time: 100h, alertname: TowerLockErrorBudgetBurn}
      - eval_time: 106h
        alertname: TowerLockErrorBudgetBurn
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, lock: orders, long: 3d, short: 6h}
            exp_annotations:
              summary: Too many requests cannot lock because the store is failing.
              description: 0.1171% of the requests for lock orders in shop got a store error in the last 3 days. The objective allows 0.1%. Check the panel 'Store errors'.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockerrorbudgetburn
      - {eval_time: 115h, alertname: TowerLockErrorBudgetBurn}
  # ended: the long window is over the limit, the short one at 70 % of it; begun: the short window is over it,
  # the long one at 87 %.
  - name: a burn of 6h that has ended, or has only begun, is silent
    interval: 6m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="ended",outcome="acquired"}', values: '0+976000x10 9760000+995800x7'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="ended",outcome="error"}', values: '0+24000x10 240000+4200x7'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="ended",outcome="acquired",le="0.25"}', values: '0+760000x10 7600000+958000x7'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="ended",outcome="acquired"}', values: '0+1000000x10 10000000+1000000x7'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="begun",outcome="acquired"}', values: '0+996400x40 39856000+982000x5'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="begun",outcome="error"}', values: '0+3600x40 144000+18000x5'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="begun",outcome="acquired",le="0.25"}', values: '0+964000x40 38560000+820000x5'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="begun",outcome="acquired"}', values: '0+1000000x40 40000000+1000000x5'}
    promql_expr_test:
      - expr: 'ALERTS{alertname=~"TowerLockErrorBudgetBurn|TowerLockLatencyBudgetBurn", lock="ended", long="6h"}'
        eval_time: 90m
        exp_samples: []
      - expr: 'ALERTS{alertname=~"TowerLockErrorBudgetBurn|TowerLockLatencyBudgetBurn", lock="begun", long="6h"}'
        eval_time: 270m
        exp_samples: []
  # ended: the long window is over the limit, the short one at 70 % of it; begun: the short window is over it,
  # the long one at 87 %.
  - name: a burn of 1d that has ended, or has only begun, is silent
    interval: 12m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="ended",outcome="acquired"}', values: '0+988000x20 19760000+997900x13'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="ended",outcome="error"}', values: '0+12000x20 240000+2100x13'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="ended",outcome="acquired",le="0.25"}', values: '0+880000x20 17600000+979000x13'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="ended",outcome="acquired"}', values: '0+1000000x20 20000000+1000000x13'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="begun",outcome="acquired"}', values: '0+998200x80 79856000+991000x10'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="begun",outcome="error"}', values: '0+1800x80 144000+9000x10'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="begun",outcome="acquired",le="0.25"}', values: '0+982000x80 78560000+910000x10'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="begun",outcome="acquired"}', values: '0+1000000x80 80000000+1000000x10'}
    promql_expr_test:
      - expr: 'ALERTS{alertname=~"TowerLockErrorBudgetBurn|TowerLockLatencyBudgetBurn", lock="ended", long="1d"}'
        eval_time: 6h15m
        exp_samples: []
      - expr: 'ALERTS{alertname=~"TowerLockErrorBudgetBurn|TowerLockLatencyBudgetBurn", lock="begun", long="1d"}'
        eval_time: 18h
        exp_samples: []
  # ended: the long window is over the limit, the short one at 70 % of it; begun: the short window is over it,
  # the long one at 87 %.
  - name: a burn of 3d that has ended, or has only begun, is silent
    interval: 30m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="ended",outcome="acquired"}', values: '0+996000x24 23904000+999300x15'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="ended",outcome="error"}', values: '0+4000x24 96000+700x15'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="ended",outcome="acquired",le="0.25"}', values: '0+960000x24 23040000+993000x15'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="ended",outcome="acquired"}', values: '0+1000000x24 24000000+1000000x15'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="begun",outcome="acquired"}', values: '0+999400x96 95942400+997000x12'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="begun",outcome="error"}', values: '0+600x96 57600+3000x12'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="begun",outcome="acquired",le="0.25"}', values: '0+994000x96 95424000+970000x12'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="begun",outcome="acquired"}', values: '0+1000000x96 96000000+1000000x12'}
    promql_expr_test:
      - expr: 'ALERTS{alertname=~"TowerLockErrorBudgetBurn|TowerLockLatencyBudgetBurn", lock="ended", long="3d"}'
        eval_time: 19h
        exp_samples: []
      - expr: 'ALERTS{alertname=~"TowerLockErrorBudgetBurn|TowerLockLatencyBudgetBurn", lock="begun", long="3d"}'
        eval_time: 54h
        exp_samples: []
  - name: burn over a day, 0.31 % against 0.3 %
    interval: 1m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+9969x90'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="error"}', values: '0+31x90'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="calm",outcome="acquired"}', values: '0+9971x90'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="calm",outcome="error"}', values: '0+29x90'}
    alert_rule_test:
      - {eval_time: 59m, alertname: TowerLockErrorBudgetBurn}
      - eval_time: 80m
        alertname: TowerLockErrorBudgetBurn
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, lock: orders, long: 1d, short: 2h}
            exp_annotations:
              summary: Too many requests cannot lock because the store is failing.
              description: 0.31% of the requests for lock orders in shop got a store error in the last day. The objective allows 0.1%. Check the panel 'Store errors'.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockerrorbudgetburn
  - name: burn over three days, 0.11 % against 0.1 %
    interval: 1m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+9989x300'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="error"}', values: '0+11x300'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="calm",outcome="acquired"}', values: '0+9991x300'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="calm",outcome="error"}', values: '0+9x300'}
    alert_rule_test:
      - {eval_time: 175m, alertname: TowerLockErrorBudgetBurn}
      - eval_time: 200m
        alertname: TowerLockErrorBudgetBurn
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, lock: orders, long: 3d, short: 6h}
            exp_annotations:
              summary: Too many requests cannot lock because the store is failing.
              description: 0.11% of the requests for lock orders in shop got a store error in the last 3 days. The objective allows 0.1%. Check the panel 'Store errors'.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockerrorbudgetburn
  - name: latency burn over a day, 3.1 % against 3 %
    interval: 1m
    input_series:
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="orders",outcome="acquired",le="0.25"}', values: '0+969x90'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+1000x90'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="calm",outcome="acquired",le="0.25"}', values: '0+971x90'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="calm",outcome="acquired"}', values: '0+1000x90'}
    alert_rule_test:
      - {eval_time: 59m, alertname: TowerLockLatencyBudgetBurn}
      - eval_time: 80m
        alertname: TowerLockLatencyBudgetBurn
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, lock: orders, long: 1d, short: 2h}
            exp_annotations:
              summary: Too many requests wait over 250 ms for their lock.
              description: 3.1% of the requests that got lock orders in shop waited over 250 ms in the last day. The objective allows 1%. Check whether Redis is slow, or handlers hold the lock for too long.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlocklatencybudgetburn
  - name: latency burn over three days, 1.1 % against 1 %
    interval: 1m
    input_series:
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="orders",outcome="acquired",le="0.25"}', values: '0+989x300'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+1000x300'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="calm",outcome="acquired",le="0.25"}', values: '0+991x300'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="calm",outcome="acquired"}', values: '0+1000x300'}
    alert_rule_test:
      - {eval_time: 175m, alertname: TowerLockLatencyBudgetBurn}
      - eval_time: 200m
        alertname: TowerLockLatencyBudgetBurn
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, lock: orders, long: 3d, short: 6h}
            exp_annotations:
              summary: Too many requests wait over 250 ms for their lock.
              description: 1.1% of the requests that got lock orders in shop waited over 250 ms in the last 3 days. The objective allows 1%. Check whether Redis is slow, or handlers hold the lock for too long.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlocklatencybudgetburn
  - name: pushes missing for more than a day are taken as the way it is
    interval: 1m
    input_series:
      - {series: 'tower_lock_watch_up{job="shop",instance="a",store="default"}', values: '1x30 0x1800'}
    alert_rule_test:
      - eval_time: 8h
        alertname: TowerLockWatchDown
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, store: default}
            exp_annotations:
              summary: The lock store has stopped sending key-change notifications.
              description: shop gets no notifications from store default. Locks still work, but waiting requests poll, and a lost lock is noticed only at its next renewal. Search the log for 'lock watch failed'.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockwatchdown
      - {eval_time: 28h, alertname: TowerLockWatchDown}
  - name: lock that is not used for hours is taken as switched off
    interval: 1m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+100x4320 432000x600'}
      - {series: 'tower_lock_bypassed_total{job="shop",instance="a",lock="orders",reason="no_key"}', values: '0x4320 0+100x600'}
    alert_rule_test:
      - eval_time: 77h
        alertname: TowerLockNotLocking
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, lock: orders, reason: no_key}
            exp_annotations:
              summary: All requests are running without their lock.
              description: All requests in shop now skip lock orders (reason no_key), which they still used within the last day. Check whether a deployment disabled the lock, or stopped giving requests a lock key.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlocknotlocking
      - {eval_time: 79h, alertname: TowerLockNotLocking}
  - name: new requests without a key do not page if nothing was locked for a day
    interval: 1m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+100x600 60000x1500'}
      - {series: 'tower_lock_bypassed_total{job="shop",instance="a",lock="orders",reason="no_key"}', values: '0x2040 0+100x60'}
    alert_rule_test:
      - {eval_time: 35h, alertname: TowerLockNotLocking}
  - name: service that has had no lock metrics for a day is taken as one without locks
    interval: 1m
    input_series:
      - {series: 'tower_lock_build_info{job="shop",instance="a",version="0.1.0"}', values: '1x60 _x1800'}
      - {series: 'up{job="shop",instance="a"}', values: '1x1860'}
      - {series: 'tower_lock_build_info{job="other",instance="a",version="0.1.0"}', values: '1x1860'}
    alert_rule_test:
      - eval_time: 8h
        alertname: TowerLockMetricsMissing
        exp_alerts:
          - exp_labels: {severity: warning, job: shop}
            exp_annotations:
              summary: No lock metrics are collected.
              description: No target of shop has exposed lock metrics for 10 minutes, so lock problems can go unnoticed. Check the /metrics endpoint and the scrape configuration.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockmetricsmissing
      - {eval_time: 28h, alertname: TowerLockMetricsMissing}
  - name: instance that has not answered for a day is taken as removed
    interval: 1m
    input_series:
      - {series: 'tower_lock_build_info{job="shop",instance="a",version="0.1.0"}', values: '1x60 _x1800'}
      - {series: 'up{job="shop",instance="a"}', values: '1x60 0x1800'}
    alert_rule_test:
      - eval_time: 8h
        alertname: TowerLockInstanceSilent
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, instance: a}
            exp_annotations:
              summary: An instance that uses locks does not answer.
              description: Instance a of shop answered only 0% of its scrapes in 5 minutes, and has not restarted. Check whether the process hangs or has exited.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockinstancesilent
      - {eval_time: 28h, alertname: TowerLockInstanceSilent}
  - name: contention that is gone for hours is taken as normal
    interval: 1m
    input_series:
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+1000x3440'}
      - {series: 'tower_lock_contention_total{job="shop",instance="a",lock="orders"}', values: '0+10x1440 14400x2000'}
    alert_rule_test:
      - eval_time: 25h
        alertname: TowerLockContentionGone
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, lock: orders}
            exp_annotations:
              summary: Requests have stopped competing for a lock, so it may no longer protect anything.
              description: In the last 30 minutes, no request in shop found lock orders busy, although about 300 normally would. Check whether a deployment changed the lock keys. Requests for the same resource must use the same key, or they can run concurrently.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockcontentiongone
      - {eval_time: 29h45m, alertname: TowerLockContentionGone}
  - name: usual refusals are those of the last day
    interval: 1m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+60x1440 86400+95x1440 223200+88x300'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="contended"}', values: '0+40x1440 57600+5x1440 64800+12x300'}
    alert_rule_test:
      - eval_time: 49h
        alertname: TowerLockRequestsRefused
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, lock: orders}
            exp_annotations:
              summary: Unusually many requests fail because their lock is busy.
              description: 12% of the requests for lock orders in shop were rejected or stopped waiting. That is at least twice the usual share, which is the average of the last day. After a day without traffic, and for a new lock, any share over 3% fires. If this share is normal, raise 0.03 in the rule. Otherwise, look for a slow handler that holds the lock, or for many requests to the same resource.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockrequestsrefused
  # few: 7 in the long window, and many before it. some: 15 on two instances.
  - name: a burn of 6h needs more than ten errors or slow requests
    interval: 6m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="few",outcome="error"}', values: '0+100x2 200+0.12x70'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="some",outcome="error"}', values: '0+0.125x72'}
      - {series: 'tower_lock_calls_total{job="shop",instance="b",lock="some",outcome="error"}', values: '0+0.125x72'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="few",outcome="acquired"}', values: '0+100x2 200+0.12x70'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="few",outcome="contended"}', values: '0+100x72'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="few",outcome="acquired",le="0.25"}', values: '0x72'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="some",outcome="acquired"}', values: '0+0.125x72'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="b",lock="some",outcome="acquired"}', values: '0+0.125x72'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="some",outcome="acquired",le="0.25"}', values: '0x72'}
    promql_expr_test:
      - expr: count by (lock) (ALERTS{alertname="TowerLockErrorBudgetBurn", alertstate="firing", long="6h"})
        eval_time: 7h
        exp_samples: [{labels: '{lock="some"}', value: 1}]
      - expr: count by (lock) (ALERTS{alertname="TowerLockLatencyBudgetBurn", alertstate="firing", long="6h"})
        eval_time: 7h
        exp_samples: [{labels: '{lock="some"}', value: 1}]
  # few: 7 in the long window, and many before it. some: 15 on two instances.
  - name: a burn of 1d needs more than ten errors or slow requests
    interval: 24m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="few",outcome="error"}', values: '0+100x2 200+0.12x70'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="some",outcome="error"}', values: '0+0.125x72'}
      - {series: 'tower_lock_calls_total{job="shop",instance="b",lock="some",outcome="error"}', values: '0+0.125x72'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="few",outcome="acquired"}', values: '0+100x2 200+0.12x70'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="few",outcome="contended"}', values: '0+100x72'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="few",outcome="acquired",le="0.25"}', values: '0x72'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="some",outcome="acquired"}', values: '0+0.125x72'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="b",lock="some",outcome="acquired"}', values: '0+0.125x72'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="some",outcome="acquired",le="0.25"}', values: '0x72'}
    promql_expr_test:
      - expr: count by (lock) (ALERTS{alertname="TowerLockErrorBudgetBurn", alertstate="firing", long="1d"})
        eval_time: 28h
        exp_samples: [{labels: '{lock="some"}', value: 1}]
      - expr: count by (lock) (ALERTS{alertname="TowerLockLatencyBudgetBurn", alertstate="firing", long="1d"})
        eval_time: 28h
        exp_samples: [{labels: '{lock="some"}', value: 1}]
  # few: 7 in the long window, and many before it. some: 15 on two instances.
  - name: a burn of 3d needs more than ten errors or slow requests
    interval: 72m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="few",outcome="error"}', values: '0+100x2 200+0.12x70'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="some",outcome="error"}', values: '0+0.125x72'}
      - {series: 'tower_lock_calls_total{job="shop",instance="b",lock="some",outcome="error"}', values: '0+0.125x72'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="few",outcome="acquired"}', values: '0+100x2 200+0.12x70'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="few",outcome="contended"}', values: '0+100x72'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="few",outcome="acquired",le="0.25"}', values: '0x72'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="some",outcome="acquired"}', values: '0+0.125x72'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="b",lock="some",outcome="acquired"}', values: '0+0.125x72'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="some",outcome="acquired",le="0.25"}', values: '0x72'}
    promql_expr_test:
      - expr: count by (lock) (ALERTS{alertname="TowerLockErrorBudgetBurn", alertstate="firing", long="3d"})
        eval_time: 84h
        exp_samples: [{labels: '{lock="some"}', value: 1}]
      - expr: count by (lock) (ALERTS{alertname="TowerLockLatencyBudgetBurn", alertstate="firing", long="3d"})
        eval_time: 84h
        exp_samples: [{labels: '{lock="some"}', value: 1}]
  # nightly: it also paused the day before. rare: some requests continue. new: requested for less than a day. removed: the service is.
  - name: a lock that was requested all day and is not any more warns after half an hour
    interval: 1m
    input_series:
      - {series: 'tower_lock_build_info{job="shop",instance="a",version="0.1.0"}', values: '1x2300'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0x60 0+60x1840 110400x400'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0x60 0+60x1840 110400x400'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="nightly",outcome="acquired"}', values: '0+60x460 27600x60 27600+60x1380 110400x400'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="nightly",outcome="acquired"}', values: '0+60x460 27600x60 27600+60x1380 110400x400'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="rare",outcome="acquired"}', values: '0+60x1900 114000+0.1x400'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="rare",outcome="acquired"}', values: '0+60x1900 114000+0.1x400'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="new",outcome="acquired"}', values: '_x1000 0+60x900 54000x400'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="new",outcome="acquired"}', values: '_x1000 0+60x900 54000x400'}
      - {series: 'tower_lock_acquisitions_total{job="removed",instance="a",lock="orders",outcome="acquired"}', values: '0+60x1900 stale'}
      - {series: 'tower_lock_calls_total{job="removed",instance="a",lock="orders",outcome="acquired"}', values: '0+60x1900 stale'}
    alert_rule_test:
      - {eval_time: 32h, alertname: TowerLockRequestsGone}
      - eval_time: 32h15m
        alertname: TowerLockRequestsGone
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, lock: orders}
            exp_annotations:
              summary: A lock that is normally in constant use gets no requests.
              description: No request in shop has asked for lock orders in 15 minutes. Check whether the traffic stopped, or a deployment removed the lock from its route.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockrequestsgone
      - {eval_time: 38h, alertname: TowerLockRequestsGone}
  - name: job is remembered for a day without instances
    interval: 15m
    input_series:
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '600x3 stale'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '4500x3 stale'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="b",lock="bills"}', values: '_x80 0x40'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="b",lock="bills"}', values: '_x80 200000x40'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="a",lock="forgotten"}', values: '600x3 stale'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="a",lock="forgotten"}', values: '4500x3 stale'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="b",lock="forgotten"}', values: '_x110 0x10'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="b",lock="forgotten"}', values: '_x110 200000x10'}
    promql_expr_test:
      - expr: count by (lock) (ALERTS{alertname="TowerLockJobOverdue",alertstate="firing"})
        eval_time: 29h
        exp_samples: [{labels: '{lock="bills"}', value: 1}]
      - expr: job_lock:tower_lock_job_last_success_timestamp_seconds:max + 0
        eval_time: 29h
        exp_samples: [{labels: '{job="shop",lock="bills"}', value: 600}, {labels: '{job="shop",lock="forgotten"}', value: 0}]
  - name: scheduled job that was removed does not warn of missing requests
    interval: 1m
    input_series:
      - {series: 'tower_lock_build_info{job="shop",instance="a",version="0.1.0"}', values: '1x2000'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="bills",outcome="acquired"}', values: '0+60x1900 stale'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="bills",outcome="acquired"}', values: '0+60x1900 stale'}
      - {series: 'tower_lock_job_period_seconds{job="shop",instance="a",lock="bills"}', values: '2x1900 stale'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+60x1900 stale'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+60x1900 stale'}
    promql_expr_test:
      - expr: count by (lock) (ALERTS{alertname="TowerLockRequestsGone",alertstate="firing"})
        eval_time: 33h
        exp_samples: [{labels: '{lock="orders"}', value: 1}]
  # The deadline is after 30 hours.
  - name: weekly job whose instances are gone pages at its deadline, for a day
    interval: 15m
    input_series:
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '108000 stale'}
    promql_expr_test:
      - expr: sum(count_over_time(ALERTS{alertname="TowerLockJobOverdue",alertstate="firing"}[3d])) / 4
        eval_time: 56h
        exp_samples: [{labels: '{}', value: 23.5}]
  # The deadline is after 30 hours. The instance "moved" gave up the job over a day before it goes down.
  - name: weekly job whose worker is down pages at its deadline, although a web instance answers
    interval: 15m
    input_series:
      - {series: 'up{job="shop",instance="web"}', values: '1x124'}
      - {series: 'up{job="shop",instance="worker"}', values: '1 0x123'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="worker",lock="bills"}', values: '108000 stale'}
      - {series: 'up{job="shop",instance="moved"}', values: '1x110 0x13'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="moved",lock="bills"}', values: '108000 stale'}
    promql_expr_test:
      - expr: count by (lock) (ALERTS{alertname="TowerLockJobOverdue",alertstate="firing"})
        eval_time: 31h
        exp_samples: [{labels: '{lock="bills"}', value: 1}]
      - expr: count by (instance) (instance_lock:tower_lock_job_down:group)
        eval_time: 31h
        exp_samples: [{labels: '{instance="worker"}', value: 1}]
  # Both jobs have failed before the gap.
  - name: old failure is remembered for a day without scrapes
    interval: 15m
    input_series:
      - {series: 'tower_lock_job_runs_total{job="shop",instance="a",lock="bills",outcome="failed"}', values: '1 _x89 1'}
      - {series: 'tower_lock_job_runs_total{job="shop",instance="a",lock="forgotten",outcome="failed"}', values: '1 _x99 1'}
    promql_expr_test:
      - expr: sum by (lock) (max_over_time(job_lock_outcome:tower_lock_job_runs:increase15m[3h]))
        eval_time: 25h
        exp_samples: [{labels: '{lock="bills"}', value: 0}, {labels: '{lock="forgotten"}', value: 1}]
  # removed: the name has lost its leader, and now belongs to requests.
  - name: errors of a job or leader burn no budget over days
    interval: 5m
    input_series:
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="bills",outcome="error"}', values: '0+10x84'}
      - {series: 'tower_lock_job_period_seconds{job="shop",instance="a",lock="bills"}', values: '3600x84'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="removed",outcome="error"}', values: '0+10x84'}
      - {series: 'tower_lock_leader{job="shop",instance="a",lock="removed"}', values: '1 stale'}
    promql_expr_test:
      - expr: count by (lock) (count_over_time(ALERTS{alertname="TowerLockErrorBudgetBurn"}[1d])) > bool 0
        eval_time: 7h
        exp_samples: [{labels: '{lock="removed"}', value: 1}]
  - name: a name counts as background work for six hours after its leader was removed
    interval: 5m
    input_series:
      - {series: 'tower_lock_leader{job="shop",instance="a",lock="removed"}', values: '1 stale'}
    promql_expr_test:
      - expr: count(job_lock:tower_lock_background:group)
        eval_time: 5h
        exp_samples: [{labels: '{}', value: 1}]
      - expr: count(job_lock:tower_lock_background:group)
        eval_time: 7h
  - name: route that stops locking pages, even if it had far more requests over a day ago
    interval: 1m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+1000x479 480000+10x1439 494400x30'}
      - {series: 'tower_lock_bypassed_total{job="shop",instance="a",lock="orders",reason="no_key"}', values: '0x1919 0+10x30'}
    promql_expr_test:
      - expr: count by (lock) (ALERTS{alertname="TowerLockNotLocking",alertstate="firing"})
        eval_time: 32h30m
        exp_samples: [{labels: '{lock="orders"}', value: 1}]
