# promtool test rules alerts.yml
# Every alert has a case that fires and one that stays just below. Values sit off the scrape grid's edges:
# Prometheus 3 leaves the left end of a range open, 2.x does not.
rule_files: [../../../dashboards/tower-lock.rules.yml, ../../../dashboards/tower-lock.alerts.yml, ../../../dashboards/tower-lock.latency-slo.yml]
evaluation_interval: 1m
# Without an order the groups run at random, and an alert may read the recording of the minute before.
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
  - name: one lost lock fires at once and clears after its time
    interval: 1m
    input_series:
      - {series: 'tower_lock_lost_total{job="shop",instance="a",lock="orders",reason="expired"}', values: '0x10 1x40'}
      - {series: 'tower_lock_lost_total{job="shop",instance="a",lock="orders",reason="taken_over"}', values: '7x50'}
      - {series: 'tower_lock_lost_total{job="shop",instance="a",lock="orders",reason="max_hold"}', values: '0+1x50'}
    alert_rule_test:
      - {eval_time: 10m, alertname: TowerLockLost}
      - eval_time: 12m
        alertname: TowerLockLost
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, lock: orders, reason: expired}
            exp_annotations:
              summary: A lock was lost while its handler was running.
              description: shop lost lock orders (expired) about 1 times in 5 minutes. Two handlers may have run concurrently, so check for duplicate work.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlocklost
      - eval_time: 24m
        alertname: TowerLockLost
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, lock: orders, reason: expired}
            exp_annotations:
              summary: A lock was lost while its handler was running.
              description: shop lost lock orders (expired) about 1 times in 5 minutes. Two handlers may have run concurrently, so check for duplicate work.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlocklost
      - {eval_time: 30m, alertname: TowerLockLost}
  - name: losses on two instances are summed
    interval: 1m
    input_series:
      - {series: 'tower_lock_lost_total{job="shop",instance="a",lock="orders",reason="deleted"}', values: '0x10 2x10'}
      - {series: 'tower_lock_lost_total{job="shop",instance="b",lock="orders",reason="deleted"}', values: '0x10 3x10'}
    alert_rule_test:
      - eval_time: 12m
        alertname: TowerLockLost
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, lock: orders, reason: deleted}
            exp_annotations:
              summary: A lock was lost while its handler was running.
              description: shop lost lock orders (deleted) about 5 times in 5 minutes. Two handlers may have run concurrently, so check for duplicate work.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlocklost
  - name: a counter reset is no loss, and a loss after it counts
    interval: 1m
    input_series:
      - {series: 'tower_lock_lost_total{job="shop",instance="a",lock="orders",reason="expired"}', values: '9x10 0x10 1x10'}
    alert_rule_test:
      - {eval_time: 12m, alertname: TowerLockLost}
      - {eval_time: 19m, alertname: TowerLockLost}
      - eval_time: 22m
        alertname: TowerLockLost
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, lock: orders, reason: expired}
            exp_annotations:
              summary: A lock was lost while its handler was running.
              description: shop lost lock orders (expired) about 1 times in 5 minutes. Two handlers may have run concurrently, so check for duplicate work.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlocklost
  # Why every series must exist at 0 from the start.
  - name: a counter that is born at one is missed
    interval: 1m
    input_series:
      - {series: 'tower_lock_lost_total{job="shop",instance="a",lock="orders",reason="expired"}', values: '_x10 1x20'}
    alert_rule_test:
      - {eval_time: 12m, alertname: TowerLockLost}
  # The section TowerLockInstanceSilent of the runbook says so.
  - name: a loss is missed if the process was paused for over five minutes, but not after four
    interval: 1m
    input_series:
      - {series: 'tower_lock_lost_total{job="shop",instance="long",lock="orders",reason="expired"}', values: '0x10 _x6 3x20'}
      - {series: 'tower_lock_lost_total{job="shop",instance="short",lock="carts",reason="expired"}', values: '0x10 _x3 3x20'}
    promql_expr_test:
      - expr: count by (lock) (ALERTS{alertname="TowerLockLost"})
        eval_time: 18m
        exp_samples: [{labels: '{lock="carts"}', value: 1}]
  - name: unguarded requests page after seven minutes, requests without a key do not
    interval: 1m
    input_series:
      - {series: 'tower_lock_bypassed_total{job="shop",instance="a",lock="orders",reason="fail_open"}', values: '0x10 0+60x20'}
      - {series: 'tower_lock_bypassed_total{job="shop",instance="a",lock="keyless",reason="no_key"}', values: '0+60x30'}
      - {series: 'tower_lock_bypassed_total{job="shop",instance="a",lock="off",reason="disabled"}', values: '0+60x30'}
    alert_rule_test:
      - {eval_time: 14m, alertname: TowerLockBypassed}
      - eval_time: 20m
        alertname: TowerLockBypassed
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, lock: orders}
            exp_annotations:
              summary: Requests are running without their lock because the store is failing.
              description: shop runs 1.00 requests per second without lock orders, so requests for the same resource can overlap. Restore access to Redis.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockbypassed
  - name: a few unguarded requests during a short outage do not page
    interval: 1m
    input_series:
      - {series: 'tower_lock_bypassed_total{job="shop",instance="a",lock="orders",reason="fail_open"}', values: '0x10 3x20'}
    alert_rule_test:
      - {eval_time: 14m, alertname: TowerLockBypassed}
      - {eval_time: 17m, alertname: TowerLockBypassed}
      - {eval_time: 19m, alertname: TowerLockBypassed}
  - name: unguarded requests that ended long ago do not page
    interval: 1m
    input_series:
      - {series: 'tower_lock_bypassed_total{job="shop",instance="a",lock="orders",reason="fail_open"}', values: '0+60x5 300x20'}
    alert_rule_test:
      - {eval_time: 12m, alertname: TowerLockBypassed}
      - {eval_time: 14m, alertname: TowerLockBypassed}
  - name: renewals failing above 5 % warn after seven minutes
    interval: 1m
    input_series:
      - {series: 'tower_lock_renewals_total{job="shop",instance="a",lock="orders",outcome="renewed"}', values: '0+949x40'}
      - {series: 'tower_lock_renewals_total{job="shop",instance="a",lock="orders",outcome="error"}', values: '0+30x40'}
      - {series: 'tower_lock_renewals_total{job="shop",instance="a",lock="orders",outcome="not_owned"}', values: '0+21x40'}
      - {series: 'tower_lock_renewals_total{job="shop",instance="a",lock="calm",outcome="renewed"}', values: '0+951x40'}
      - {series: 'tower_lock_renewals_total{job="shop",instance="a",lock="calm",outcome="error"}', values: '0+49x40'}
      - {series: 'tower_lock_renewals_total{job="shop",instance="a",lock="idle",outcome="renewed"}', values: '0x40'}
      - {series: 'tower_lock_renewals_total{job="shop",instance="a",lock="idle",outcome="error"}', values: '0x40'}
    alert_rule_test:
      - {eval_time: 5m, alertname: TowerLockRenewalsFailing}
      - eval_time: 8m
        alertname: TowerLockRenewalsFailing
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, lock: orders}
            exp_annotations:
              summary: Lock renewals are failing.
              description: 5.1% of the renewals of lock orders in shop fail, so running handlers may lose their locks. Check the panel 'Store errors'.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockrenewalsfailing
  - name: failed renewals are forgotten five minutes later
    interval: 1m
    input_series:
      - {series: 'tower_lock_renewals_total{job="shop",instance="a",lock="orders",outcome="renewed"}', values: '0+100x60'}
      - {series: 'tower_lock_renewals_total{job="shop",instance="a",lock="orders",outcome="error"}', values: '0x10 400x50'}
    alert_rule_test:
      - {eval_time: 13m, alertname: TowerLockRenewalsFailing}
      - {eval_time: 17m, alertname: TowerLockRenewalsFailing}
      - {eval_time: 20m, alertname: TowerLockRenewalsFailing}
  - name: releases failing above 1 % warn, skipped ones do not count
    interval: 1m
    input_series:
      - {series: 'tower_lock_releases_total{job="shop",instance="a",lock="orders",outcome="released"}', values: '0+889x40'}
      - {series: 'tower_lock_releases_total{job="shop",instance="a",lock="orders",outcome="error"}', values: '0+4x40'}
      - {series: 'tower_lock_releases_total{job="shop",instance="a",lock="orders",outcome="late"}', values: '0+4x40'}
      - {series: 'tower_lock_releases_total{job="shop",instance="a",lock="orders",outcome="not_owned"}', values: '0+3x40'}
      - {series: 'tower_lock_releases_total{job="shop",instance="a",lock="orders",outcome="skipped"}', values: '0+100x40'}
      - {series: 'tower_lock_releases_total{job="shop",instance="a",lock="calm",outcome="released"}', values: '0+891x40'}
      - {series: 'tower_lock_releases_total{job="shop",instance="a",lock="calm",outcome="error"}', values: '0+9x40'}
      - {series: 'tower_lock_releases_total{job="shop",instance="a",lock="calm",outcome="skipped"}', values: '0+100x40'}
      - {series: 'tower_lock_releases_total{job="shop",instance="a",lock="idle",outcome="released"}', values: '0x40'}
      - {series: 'tower_lock_releases_total{job="shop",instance="a",lock="idle",outcome="error"}', values: '0x40'}
    alert_rule_test:
      - {eval_time: 10m, alertname: TowerLockReleasesFailing}
      - eval_time: 13m
        alertname: TowerLockReleasesFailing
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, lock: orders}
            exp_annotations:
              summary: Lock releases are failing.
              description: 1.1% of the releases of lock orders in shop fail, are answered after the TTL, or find the key gone or with another owner. Only a store error can leave the key locked until it expires. Check the outcomes in the panel 'Failed releases'.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockreleasesfailing
  - name: failed releases are forgotten ten minutes later
    interval: 1m
    input_series:
      - {series: 'tower_lock_releases_total{job="shop",instance="a",lock="orders",outcome="released"}', values: '0+100x60'}
      - {series: 'tower_lock_releases_total{job="shop",instance="a",lock="orders",outcome="error"}', values: '0x10 400x50'}
    alert_rule_test:
      - {eval_time: 18m, alertname: TowerLockReleasesFailing}
      - {eval_time: 24m, alertname: TowerLockReleasesFailing}
  # Instance a never releases after minute 5; c is back at zero once within the half hour.
  # Lock patient waits as long but has a limit of 30 s; lock gone has slow refusals only.
  # Store proxy never had pushes; store blip has them back after 14 minutes.
  - name: pushes that worked and stopped warn after 15 minutes, on any instance
    interval: 1m
    input_series:
      - {series: 'tower_lock_watch_up{job="shop",instance="a",store="default"}', values: '1x30 0x60'}
      - {series: 'tower_lock_watch_up{job="shop",instance="b",store="default"}', values: '1x90'}
      - {series: 'tower_lock_watch_up{job="shop",instance="a",store="proxy"}', values: '0x90'}
      - {series: 'tower_lock_watch_up{job="shop",instance="a",store="blip"}', values: '1x30 0x14 1x46'}
    alert_rule_test:
      - {eval_time: 44m, alertname: TowerLockWatchDown}
      - eval_time: 48m
        alertname: TowerLockWatchDown
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, store: default}
            exp_annotations:
              summary: The lock store has stopped sending key-change notifications.
              description: shop gets no notifications from store default. Locks still work, but waiting requests poll, and a lost lock is noticed only at its next renewal. Search the log for 'lock watch failed'.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockwatchdown
      - eval_time: 89m
        alertname: TowerLockWatchDown
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, store: default}
            exp_annotations:
              summary: The lock store has stopped sending key-change notifications.
              description: shop gets no notifications from store default. Locks still work, but waiting requests poll, and a lost lock is noticed only at its next renewal. Search the log for 'lock watch failed'.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockwatchdown
  - name: no metrics at all warn, a gap of nine minutes does not
    interval: 1m
    input_series:
      - {series: 'tower_lock_build_info{job="shop",instance="a",version="0.1.0"}', values: '1x20 _x8 1x10 _x40'}
      - {series: 'tower_lock_build_info{job="shop",instance="b",version="0.1.0"}', values: '1x10 _x60'}
    alert_rule_test:
      - {eval_time: 28m, alertname: TowerLockMetricsMissing}
      - {eval_time: 53m, alertname: TowerLockMetricsMissing}
      - eval_time: 56m
        alertname: TowerLockMetricsMissing
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: No lock metrics are collected.
              description: No target has exposed lock metrics for 10 minutes, so lock problems can go unnoticed. Check the /metrics endpoint and the scrape configuration.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockmetricsmissing
  # down, stopped: the service does not run.
  - name: a service whose metrics are missing while it runs warns, although another service has them
    interval: 1m
    input_series:
      - {series: 'tower_lock_build_info{job="shop",instance="a",version="0.1.0"}', values: '1x20 _x60'}
      - {series: 'up{job="shop",instance="a"}', values: '1x80'}
      - {series: 'tower_lock_build_info{job="other",instance="a",version="0.1.0"}', values: '1x50 _x30'}
      - {series: 'up{job="other",instance="a"}', values: '1x80'}
      - {series: 'tower_lock_build_info{job="down",instance="a",version="0.1.0"}', values: '1x20 _x60'}
      - {series: 'up{job="down",instance="a"}', values: '1x20 0x60'}
      - {series: 'tower_lock_build_info{job="stopped",instance="a",version="0.1.0"}', values: '1x20 _x60'}
      - {series: 'up{job="stopped",instance="a"}', values: '1x20 stale'}
    alert_rule_test:
      - {eval_time: 33m, alertname: TowerLockMetricsMissing}
      - eval_time: 38m
        alertname: TowerLockMetricsMissing
        exp_alerts:
          - exp_labels: {severity: warning, job: shop}
            exp_annotations:
              summary: No lock metrics are collected.
              description: No target of shop has exposed lock metrics for 10 minutes, so lock problems can go unnoticed. Check the /metrics endpoint and the scrape configuration.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockmetricsmissing
      - eval_time: 75m
        alertname: TowerLockMetricsMissing
        exp_alerts:
          - exp_labels: {severity: warning, job: shop}
            exp_annotations:
              summary: No lock metrics are collected.
              description: No target of shop has exposed lock metrics for 10 minutes, so lock problems can go unnoticed. Check the /metrics endpoint and the scrape configuration.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockmetricsmissing
          - exp_labels: {severity: warning, job: other}
            exp_annotations:
              summary: No lock metrics are collected.
              description: No target of other has exposed lock metrics for 10 minutes, so lock problems can go unnoticed. Check the /metrics endpoint and the scrape configuration.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockmetricsmissing
  - name: one instance of two is enough
    interval: 1m
    input_series:
      - {series: 'tower_lock_build_info{job="shop",instance="a",version="0.1.0"}', values: '1x20 _x40'}
      - {series: 'tower_lock_build_info{job="shop",instance="b",version="0.1.0"}', values: '1x60'}
    alert_rule_test:
      - {eval_time: 50m, alertname: TowerLockMetricsMissing}
  - name: fast burn, 1.5 % against 1.44 %
    interval: 1m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+9850x60'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="error"}', values: '0+150x60'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="calm",outcome="acquired"}', values: '0+9857x60'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="calm",outcome="error"}', values: '0+143x60'}
    alert_rule_test:
      - {eval_time: 2m, alertname: TowerLockErrorBudgetBurn}
      - eval_time: 5m
        alertname: TowerLockErrorBudgetBurn
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, lock: orders, long: 1h, short: 5m}
            exp_annotations:
              summary: Too many requests cannot lock because the store is failing.
              description: 1.5% of the requests for lock orders in shop got a store error in the last hour. The objective allows 0.1%. Check the panel 'Store errors'.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockerrorbudgetburn
  - name: burn over six hours, 0.61 % against 0.6 %
    interval: 1m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+9939x60'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="error"}', values: '0+61x60'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="calm",outcome="acquired"}', values: '0+9941x60'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="calm",outcome="error"}', values: '0+59x60'}
    alert_rule_test:
      - {eval_time: 15m, alertname: TowerLockErrorBudgetBurn}
      - eval_time: 19m
        alertname: TowerLockErrorBudgetBurn
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, lock: orders, long: 6h, short: 30m}
            exp_annotations:
              summary: Too many requests cannot lock because the store is failing.
              description: 0.61% of the requests for lock orders in shop got a store error in the last 6 hours. The objective allows 0.1%. Check the panel 'Store errors'.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockerrorbudgetburn
  # ended: the long window is over the limit, the short one at 70 % of it; begun: the short window is over it,
  # the long one at 87 %.
  - name: a burn of 1h that has ended, or has only begun, is silent
    interval: 1m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="ended",outcome="acquired"}', values: '0+942400x10 9424000+989920x7'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="ended",outcome="error"}', values: '0+57600x10 576000+10080x7'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="ended",outcome="acquired",le="0.25"}', values: '0+424000x10 4240000+899200x7'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="ended",outcome="acquired"}', values: '0+1000000x10 10000000+1000000x7'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="begun",outcome="acquired"}', values: '0+991360x40 39654400+956800x5'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="begun",outcome="error"}', values: '0+8640x40 345600+43200x5'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="begun",outcome="acquired",le="0.25"}', values: '0+913600x40 36544000+568000x5'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="begun",outcome="acquired"}', values: '0+1000000x40 40000000+1000000x5'}
    promql_expr_test:
      - expr: 'ALERTS{alertname=~"TowerLockErrorBudgetBurn|TowerLockLatencyBudgetBurn", lock="ended", long="1h"}'
        eval_time: 16m
        exp_samples: []
      - expr: 'ALERTS{alertname=~"TowerLockErrorBudgetBurn|TowerLockLatencyBudgetBurn", lock="begun", long="1h"}'
        eval_time: 45m
        exp_samples: []
  - name: contended and queue_full count as decided, cancelled does not count
    interval: 1m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+400x40'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="contended"}', values: '0+450x40'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="queue_full"}', values: '0+100x40'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="error"}', values: '0+50x40'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="cancelled"}', values: '0+9000x40'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="calm",outcome="acquired"}', values: '0+100x40'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="calm",outcome="contended"}', values: '0+890x40'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="calm",outcome="error"}', values: '0+10x40'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="calm",outcome="cancelled"}', values: '0x40'}
    alert_rule_test:
      - eval_time: 5m
        alertname: TowerLockErrorBudgetBurn
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, lock: orders, long: 1h, short: 5m}
            exp_annotations:
              summary: Too many requests cannot lock because the store is failing.
              description: 5% of the requests for lock orders in shop got a store error in the last hour. The objective allows 0.1%. Check the panel 'Store errors'.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockerrorbudgetburn
      - eval_time: 14m
        alertname: TowerLockErrorBudgetBurn
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, lock: orders, long: 1h, short: 5m}
            exp_annotations:
              summary: Too many requests cannot lock because the store is failing.
              description: 5% of the requests for lock orders in shop got a store error in the last hour. The objective allows 0.1%. Check the panel 'Store errors'.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockerrorbudgetburn
  - name: errors on one of two instances are a share of both
    interval: 1m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+9700x60'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="error"}', values: '0+300x60'}
      - {series: 'tower_lock_calls_total{job="shop",instance="b",lock="orders",outcome="acquired"}', values: '0+10000x60'}
      - {series: 'tower_lock_calls_total{job="shop",instance="b",lock="orders",outcome="error"}', values: '0+0x60'}
    alert_rule_test:
      - eval_time: 5m
        alertname: TowerLockErrorBudgetBurn
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, lock: orders, long: 1h, short: 5m}
            exp_annotations:
              summary: Too many requests cannot lock because the store is failing.
              description: 1.5% of the requests for lock orders in shop got a store error in the last hour. The objective allows 0.1%. Check the panel 'Store errors'.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockerrorbudgetburn
  - name: a restart in the middle changes nothing
    interval: 1m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+9850x30 0+9850x30'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="error"}', values: '0+150x30 0+150x30'}
    promql_expr_test:
      - expr: round(10000 * sum(job_lock:tower_lock_errors_per_acquisitions:ratio_rate5m))
        eval_time: 33m
        exp_samples: [{labels: '{}', value: 150}]
    alert_rule_test:
      - eval_time: 14m
        alertname: TowerLockErrorBudgetBurn
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, lock: orders, long: 1h, short: 5m}
            exp_annotations:
              summary: Too many requests cannot lock because the store is failing.
              description: 1.5% of the requests for lock orders in shop got a store error in the last hour. The objective allows 0.1%. Check the panel 'Store errors'.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockerrorbudgetburn
  - name: no traffic gives neither NaN nor an alert
    interval: 1m
    input_series:
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0x60'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0x60'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="orders",outcome="error"}', values: '0x60'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="error"}', values: '0x60'}
      - {series: 'tower_lock_contention_total{job="shop",instance="a",lock="orders"}', values: '0x60'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="orders",outcome="acquired",le="0.25"}', values: '0x60'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="orders",outcome="acquired",le="+Inf"}', values: '0x60'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0x60'}
    promql_expr_test:
      - expr: '{__name__=~"job_lock:.+", __name__!~".+:rate5m"}'
        eval_time: 30m
        exp_samples: []
    alert_rule_test:
      - {eval_time: 50m, alertname: TowerLockErrorBudgetBurn}
      - {eval_time: 50m, alertname: TowerLockRequestsRefused}
      - {eval_time: 50m, alertname: TowerLockContentionGone}
      - {eval_time: 50m, alertname: TowerLockLatencyBudgetBurn}
  - name: latency fast burn, 14.5 % against 14.4 %
    interval: 1m
    input_series:
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="orders",outcome="acquired",le="0.25"}', values: '0+855x60'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+1000x60'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="calm",outcome="acquired",le="0.25"}', values: '0+857x60'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="calm",outcome="acquired"}', values: '0+1000x60'}
    alert_rule_test:
      - {eval_time: 2m, alertname: TowerLockLatencyBudgetBurn}
      - eval_time: 5m
        alertname: TowerLockLatencyBudgetBurn
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, lock: orders, long: 1h, short: 5m}
            exp_annotations:
              summary: Too many requests wait over 250 ms for their lock.
              description: 14.5% of the requests that got lock orders in shop waited over 250 ms in the last hour. The objective allows 1%. Check whether Redis is slow, or handlers hold the lock for too long.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlocklatencybudgetburn
  - name: latency burn over six hours, 6.1 % against 6 %
    interval: 1m
    input_series:
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="orders",outcome="acquired",le="0.25"}', values: '0+939x60'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+1000x60'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="calm",outcome="acquired",le="0.25"}', values: '0+941x60'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="calm",outcome="acquired"}', values: '0+1000x60'}
    alert_rule_test:
      - {eval_time: 15m, alertname: TowerLockLatencyBudgetBurn}
      - eval_time: 19m
        alertname: TowerLockLatencyBudgetBurn
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, lock: orders, long: 6h, short: 30m}
            exp_annotations:
              summary: Too many requests wait over 250 ms for their lock.
              description: 6.1% of the requests that got lock orders in shop waited over 250 ms in the last 6 hours. The objective allows 1%. Check whether Redis is slow, or handlers hold the lock for too long.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlocklatencybudgetburn
  # After an hour, no request is locked. orders, more: those without a lock have replaced them. quiet, grown: they continue as before.
  # little: there are too few. mixed: some are still locked. rare: the last lock was long ago. never: no request was ever locked.
  - name: requests without a lock page if they replace those with one (no_key)
    interval: 1m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+600x60 36000x90'}
      - {series: 'tower_lock_calls_total{job="shop",instance="b",lock="orders",outcome="acquired"}', values: '0+600x60 36000x90'}
      - {series: 'tower_lock_bypassed_total{job="shop",instance="a",lock="orders",reason="no_key"}', values: '0x60 0+210x90'}
      - {series: 'tower_lock_bypassed_total{job="shop",instance="b",lock="orders",reason="no_key"}', values: '0x60 0+210x90'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="more",outcome="acquired"}', values: '0+1200x60 72000x90'}
      - {series: 'tower_lock_bypassed_total{job="shop",instance="a",lock="more",reason="no_key"}', values: '0+360x60 21600+1080x90'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="quiet",outcome="acquired"}', values: '0+1200x60 72000x90'}
      - {series: 'tower_lock_bypassed_total{job="shop",instance="a",lock="quiet",reason="no_key"}', values: '0+600x150'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="grown",outcome="acquired"}', values: '0+1200x60 72000x90'}
      - {series: 'tower_lock_bypassed_total{job="shop",instance="a",lock="grown",reason="no_key"}', values: '0+600x60 36000+900x90'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="little",outcome="acquired"}', values: '0+1200x60 72000x90'}
      - {series: 'tower_lock_bypassed_total{job="shop",instance="a",lock="little",reason="no_key"}', values: '0x60 0+180x90'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="mixed",outcome="acquired"}', values: '0+1200x60 72000+60x90'}
      - {series: 'tower_lock_bypassed_total{job="shop",instance="a",lock="mixed",reason="no_key"}', values: '0x60 0+600x90'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="rare",outcome="acquired"}', values: '0x30 1x120'}
      - {series: 'tower_lock_bypassed_total{job="shop",instance="a",lock="rare",reason="no_key"}', values: '0x60 0+600x90'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="never",outcome="acquired"}', values: '0x150'}
      - {series: 'tower_lock_bypassed_total{job="shop",instance="a",lock="never",reason="no_key"}', values: '0x60 0+600x90'}
    promql_expr_test:
      - expr: round(job_lock:tower_lock_acquisitions:rate5m{lock="orders"})
        eval_time: 50m
        exp_samples: [{labels: '{job="shop", lock="orders"}', value: 20}]
    alert_rule_test:
      - {eval_time: 67m, alertname: TowerLockNotLocking}
      - eval_time: 73m
        alertname: TowerLockNotLocking
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, lock: orders, reason: no_key}
            exp_annotations:
              summary: All requests are running without their lock.
              description: All requests in shop now skip lock orders (reason no_key), which they still used within the last day. Check whether a deployment disabled the lock, or stopped giving requests a lock key.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlocknotlocking
          - exp_labels: {severity: critical, job: shop, lock: more, reason: no_key}
            exp_annotations:
              summary: All requests are running without their lock.
              description: All requests in shop now skip lock more (reason no_key), which they still used within the last day. Check whether a deployment disabled the lock, or stopped giving requests a lock key.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlocknotlocking
      - eval_time: 115m
        alertname: TowerLockNotLocking
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, lock: orders, reason: no_key}
            exp_annotations:
              summary: All requests are running without their lock.
              description: All requests in shop now skip lock orders (reason no_key), which they still used within the last day. Check whether a deployment disabled the lock, or stopped giving requests a lock key.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlocknotlocking
          - exp_labels: {severity: critical, job: shop, lock: more, reason: no_key}
            exp_annotations:
              summary: All requests are running without their lock.
              description: All requests in shop now skip lock more (reason no_key), which they still used within the last day. Check whether a deployment disabled the lock, or stopped giving requests a lock key.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlocknotlocking
  - name: requests without a lock page if they replace those with one (disabled)
    interval: 1m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+600x60 36000x90'}
      - {series: 'tower_lock_calls_total{job="shop",instance="b",lock="orders",outcome="acquired"}', values: '0+600x60 36000x90'}
      - {series: 'tower_lock_bypassed_total{job="shop",instance="a",lock="orders",reason="disabled"}', values: '0x60 0+210x90'}
      - {series: 'tower_lock_bypassed_total{job="shop",instance="b",lock="orders",reason="disabled"}', values: '0x60 0+210x90'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="more",outcome="acquired"}', values: '0+1200x60 72000x90'}
      - {series: 'tower_lock_bypassed_total{job="shop",instance="a",lock="more",reason="disabled"}', values: '0+360x60 21600+1080x90'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="quiet",outcome="acquired"}', values: '0+1200x60 72000x90'}
      - {series: 'tower_lock_bypassed_total{job="shop",instance="a",lock="quiet",reason="disabled"}', values: '0+600x150'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="grown",outcome="acquired"}', values: '0+1200x60 72000x90'}
      - {series: 'tower_lock_bypassed_total{job="shop",instance="a",lock="grown",reason="disabled"}', values: '0+600x60 36000+900x90'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="little",outcome="acquired"}', values: '0+1200x60 72000x90'}
      - {series: 'tower_lock_bypassed_total{job="shop",instance="a",lock="little",reason="disabled"}', values: '0x60 0+180x90'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="mixed",outcome="acquired"}', values: '0+1200x60 72000+60x90'}
      - {series: 'tower_lock_bypassed_total{job="shop",instance="a",lock="mixed",reason="disabled"}', values: '0x60 0+600x90'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="rare",outcome="acquired"}', values: '0x30 1x120'}
      - {series: 'tower_lock_bypassed_total{job="shop",instance="a",lock="rare",reason="disabled"}', values: '0x60 0+600x90'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="never",outcome="acquired"}', values: '0x150'}
      - {series: 'tower_lock_bypassed_total{job="shop",instance="a",lock="never",reason="disabled"}', values: '0x60 0+600x90'}
    promql_expr_test:
      - expr: round(job_lock:tower_lock_acquisitions:rate5m{lock="orders"})
        eval_time: 50m
        exp_samples: [{labels: '{job="shop", lock="orders"}', value: 20}]
    alert_rule_test:
      - {eval_time: 67m, alertname: TowerLockNotLocking}
      - eval_time: 73m
        alertname: TowerLockNotLocking
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, lock: orders, reason: disabled}
            exp_annotations:
              summary: All requests are running without their lock.
              description: All requests in shop now skip lock orders (reason disabled), which they still used within the last day. Check whether a deployment disabled the lock, or stopped giving requests a lock key.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlocknotlocking
          - exp_labels: {severity: critical, job: shop, lock: more, reason: disabled}
            exp_annotations:
              summary: All requests are running without their lock.
              description: All requests in shop now skip lock more (reason disabled), which they still used within the last day. Check whether a deployment disabled the lock, or stopped giving requests a lock key.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlocknotlocking
      - eval_time: 115m
        alertname: TowerLockNotLocking
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, lock: orders, reason: disabled}
            exp_annotations:
              summary: All requests are running without their lock.
              description: All requests in shop now skip lock orders (reason disabled), which they still used within the last day. Check whether a deployment disabled the lock, or stopped giving requests a lock key.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlocknotlocking
          - exp_labels: {severity: critical, job: shop, lock: more, reason: disabled}
            exp_annotations:
              summary: All requests are running without their lock.
              description: All requests in shop now skip lock more (reason disabled), which they still used within the last day. Check whether a deployment disabled the lock, or stopped giving requests a lock key.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlocknotlocking
  - name: bypasses that have ended do not page
    interval: 1m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+600x60 36000x60'}
      - {series: 'tower_lock_bypassed_total{job="shop",instance="a",lock="orders",reason="no_key"}', values: '0x60 0+600x4 2400x60'}
    alert_rule_test:
      - {eval_time: 73m, alertname: TowerLockNotLocking}
      - {eval_time: 80m, alertname: TowerLockNotLocking}
  # quiet: never any contention. bursts: only now and then. few: not enough requests to tell. one: one request found it taken.
  # down: the store fails.
  # The extra millisecond gives the same value in Prometheus 2 and 3: see disruptions.yml.
  - name: contention that stops while requests go on warns after half an hour
    interval: 1m1ms
    input_series:
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+1000x500'}
      - {series: 'tower_lock_contention_total{job="shop",instance="a",lock="orders"}', values: '0+10x120 1200x380'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="b",lock="orders",outcome="acquired"}', values: '0+1000x500'}
      - {series: 'tower_lock_contention_total{job="shop",instance="b",lock="orders"}', values: '0+10x120 1200x380'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="quiet",outcome="acquired"}', values: '0+1000x500'}
      - {series: 'tower_lock_contention_total{job="shop",instance="a",lock="quiet"}', values: '0x500'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="bursts",outcome="acquired"}', values: '0+1000x500'}
      - {series: 'tower_lock_contention_total{job="shop",instance="a",lock="bursts"}', values: '0x60 0+100x30 3000x410'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="some",outcome="acquired"}', values: '0+100x500'}
      - {series: 'tower_lock_contention_total{job="shop",instance="a",lock="some"}', values: '0+1x120 120x380'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="few",outcome="acquired"}', values: '0+100x500'}
      - {series: 'tower_lock_contention_total{job="shop",instance="a",lock="few"}', values: '0+0.5x120 60x380'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="one",outcome="acquired"}', values: '0+1000x500'}
      - {series: 'tower_lock_contention_total{job="shop",instance="a",lock="one"}', values: '0+10x120 1200x30 1201x350'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="down",outcome="acquired"}', values: '0+1000x120 120000x380'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="down",outcome="error"}', values: '0x120 0+1000x380'}
      - {series: 'tower_lock_contention_total{job="shop",instance="a",lock="down"}', values: '0+10x120 1200x380'}
    alert_rule_test:
      - {eval_time: 151m, alertname: TowerLockContentionGone}
      - eval_time: 158m
        alertname: TowerLockContentionGone
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, lock: orders}
            exp_annotations:
              summary: Requests have stopped competing for a lock, so it may no longer protect anything.
              description: In the last 30 minutes, no request in shop found lock orders busy, although about 480 normally would. Check whether a deployment changed the lock keys. Requests for the same resource must use the same key, or they can run concurrently.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockcontentiongone
          - exp_labels: {severity: warning, job: shop, lock: some}
            exp_annotations:
              summary: Requests have stopped competing for a lock, so it may no longer protect anything.
              description: In the last 30 minutes, no request in shop found lock some busy, although about 24 normally would. Check whether a deployment changed the lock keys. Requests for the same resource must use the same key, or they can run concurrently.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockcontentiongone
      - {eval_time: 8h, alertname: TowerLockContentionGone}
  # some: other requests get their lock. clients: they send no key.
  - name: requests that are all rejected before they ask for their lock page after five minutes
    interval: 1m
    input_series:
      - {series: 'tower_lock_rejections_total{job="shop",instance="a",lock="orders",status="500"}', values: '0x10 0+60x10 600x30'}
      - {series: 'tower_lock_rejections_total{job="shop",instance="b",lock="orders",status="503"}', values: '0x10 0+60x10 600x30'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+60x5 300x50'}
      - {series: 'tower_lock_rejections_total{job="shop",instance="a",lock="some",status="500"}', values: '0+60x50'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="some",outcome="acquired"}', values: '0+60x50'}
      - {series: 'tower_lock_rejections_total{job="shop",instance="a",lock="clients",status="400"}', values: '0+60x50'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="clients",outcome="acquired"}', values: '0x50'}
    alert_rule_test:
      - {eval_time: 14m, alertname: TowerLockAllRejected}
      - eval_time: 18m
        alertname: TowerLockAllRejected
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, lock: orders}
            exp_annotations:
              summary: All requests that need a lock fail with HTTP 500 or 503.
              description: shop rejects all requests for lock orders (2.00 per second). For status 500, search the log for 'lock key cannot be derived', which explains the configuration error. For 503, check for an overload or a shutdown.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockallrejected
      - {eval_time: 30m, alertname: TowerLockAllRejected}
  - name: refused requests above 3 % warn after ten minutes
    interval: 1m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+967x60'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="contended"}', values: '0+11x60'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="queue_full"}', values: '0+11x60'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="cancelled"}', values: '0+11x60'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="calm",outcome="acquired"}', values: '0+971x60'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="calm",outcome="contended"}', values: '0+29x60'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="failing",outcome="acquired"}', values: '0+900x60'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="failing",outcome="error"}', values: '0+100x60'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="rare",outcome="acquired"}', values: '0+4x60'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="rare",outcome="contended"}', values: '0+1x60'}
    alert_rule_test:
      - {eval_time: 10m, alertname: TowerLockRequestsRefused}
      - eval_time: 13m
        alertname: TowerLockRequestsRefused
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, lock: orders}
            exp_annotations:
              summary: Unusually many requests fail because their lock is busy.
              description: 3.3% of the requests for lock orders in shop were rejected or stopped waiting. That is at least twice the usual share, which is the average of the last day. After a day without traffic, and for a new lock, any share over 3% fires. If this share is normal, raise 0.03 in the rule. Otherwise, look for a slow handler that holds the lock, or for many requests to the same resource.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockrequestsrefused
      - eval_time: 30m
        alertname: TowerLockRequestsRefused
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, lock: orders}
            exp_annotations:
              summary: Unusually many requests fail because their lock is busy.
              description: 3.3% of the requests for lock orders in shop were rejected or stopped waiting. That is at least twice the usual share, which is the average of the last day. After a day without traffic, and for a new lock, any share over 3% fires. If this share is normal, raise 0.03 in the rule. Otherwise, look for a slow handler that holds the lock, or for many requests to the same resource.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockrequestsrefused
  - name: refused requests on two instances are a share of both, and seven a minute are enough
    interval: 1m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+3x60'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="contended"}', values: '0+1x60'}
      - {series: 'tower_lock_calls_total{job="shop",instance="b",lock="orders",outcome="acquired"}', values: '0+3x60'}
    alert_rule_test:
      - eval_time: 18m
        alertname: TowerLockRequestsRefused
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, lock: orders}
            exp_annotations:
              summary: Unusually many requests fail because their lock is busy.
              description: 14.29% of the requests for lock orders in shop were rejected or stopped waiting. That is at least twice the usual share, which is the average of the last day. After a day without traffic, and for a new lock, any share over 3% fires. If this share is normal, raise 0.03 in the rule. Otherwise, look for a slow handler that holds the lock, or for many requests to the same resource.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockrequestsrefused
  - name: as many refused requests as usual do not warn, more than twice as many do
    interval: 1m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+900x200 180000+790x100'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="contended"}', values: '0+100x200 20000+210x100'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="usual",outcome="acquired"}', values: '0+900x200 180000+810x100'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="usual",outcome="contended"}', values: '0+100x200 20000+190x100'}
    alert_rule_test:
      - {eval_time: 190m, alertname: TowerLockRequestsRefused}
      - eval_time: 220m
        alertname: TowerLockRequestsRefused
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, lock: orders}
            exp_annotations:
              summary: Unusually many requests fail because their lock is busy.
              description: 21% of the requests for lock orders in shop were rejected or stopped waiting. That is at least twice the usual share, which is the average of the last day. After a day without traffic, and for a new lock, any share over 3% fires. If this share is normal, raise 0.03 in the rule. Otherwise, look for a slow handler that holds the lock, or for many requests to the same resource.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockrequestsrefused
  # An hour without refusals, at 5 or 7 requests a minute, and then always 10 %.
  - name: times with under six requests a minute do not count for the usual refusals
    interval: 1m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="five",outcome="acquired"}', values: '0+5x60 300+900x90'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="five",outcome="contended"}', values: '0x60 0+100x90'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="seven",outcome="acquired"}', values: '0+7x60 420+900x90'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="seven",outcome="contended"}', values: '0x60 0+100x90'}
    promql_expr_test:
      - expr: count by (lock) (ALERTS{alertname="TowerLockRequestsRefused",alertstate="firing"})
        eval_time: 140m
        exp_samples: [{labels: '{lock="seven"}', value: 1}]
  - name: refused requests are forgotten five minutes later
    interval: 1m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+900x60'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="contended"}', values: '0+100x7 700x50'}
    alert_rule_test:
      - {eval_time: 11m, alertname: TowerLockRequestsRefused}
      - {eval_time: 14m, alertname: TowerLockRequestsRefused}
      - {eval_time: 20m, alertname: TowerLockRequestsRefused}
  - name: lock held for over ten minutes warns, on the instance that holds it
    interval: 1m
    input_series:
      - {series: 'tower_lock_oldest_hold_seconds{job="shop",instance="a",lock="orders"}', values: '0x5 60+60x20'}
      - {series: 'tower_lock_oldest_hold_seconds{job="shop",instance="b",lock="orders"}', values: '0x5 60+60x9 0x20'}
      - {series: 'tower_lock_oldest_hold_seconds{job="shop",instance="c",lock="orders"}', values: '590x40'}
    alert_rule_test:
      - {eval_time: 15m, alertname: TowerLockHeldLeak}
      - eval_time: 18m
        alertname: TowerLockHeldLeak
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, instance: a, lock: orders}
            exp_annotations:
              summary: A handler has held its lock for too long.
              description: A handler on instance a of shop has held lock orders for over 10 minutes, or was stopped at its max_hold limit. Look for a call that hangs.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockheldleak
  - name: handler that was stopped after max_hold warns for ten minutes
    interval: 1m
    input_series:
      - {series: 'tower_lock_lost_total{job="shop",instance="a",lock="orders",reason="max_hold"}', values: '0x10 1x60'}
      - {series: 'tower_lock_lost_total{job="shop",instance="b",lock="orders",reason="deleted"}', values: '0x10 1x60'}
    alert_rule_test:
      - {eval_time: 11m, alertname: TowerLockHeldLeak}
      - eval_time: 13m
        alertname: TowerLockHeldLeak
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, instance: a, lock: orders}
            exp_annotations:
              summary: A handler has held its lock for too long.
              description: A handler on instance a of shop has held lock orders for over 10 minutes, or was stopped at its max_hold limit. Look for a call that hangs.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockheldleak
      - eval_time: 19m
        alertname: TowerLockHeldLeak
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, instance: a, lock: orders}
            exp_annotations:
              summary: A handler has held its lock for too long.
              description: A handler on instance a of shop has held lock orders for over 10 minutes, or was stopped at its max_hold limit. Look for a call that hangs.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockheldleak
      - {eval_time: 23m, alertname: TowerLockHeldLeak}
  - name: key without expiry warns after five minutes and is forgotten ten minutes later
    interval: 1m
    input_series:
      - {series: 'tower_lock_keys_without_expiry_total{job="shop",instance="a",lock="orders"}', values: '0x10 0+1x10 10x40'}
      - {series: 'tower_lock_keys_without_expiry_total{job="shop",instance="b",lock="orders"}', values: '0x10 0+1x10 10x40'}
      - {series: 'tower_lock_keys_without_expiry_total{job="shop",instance="a",lock="calm"}', values: '5x60'}
    alert_rule_test:
      - {eval_time: 14m, alertname: TowerLockKeyWithoutExpiry}
      - eval_time: 18m
        alertname: TowerLockKeyWithoutExpiry
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, lock: orders}
            exp_annotations:
              summary: A Redis key without a TTL is blocking a lock.
              description: Another program wrote a Redis key without a TTL, and lock orders in shop needs that key. Requests for the key fail. Run `locks list` and look for 'no expiry'. The key may be that program's data, so delete it only if it is a lock whose work has finished.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockkeywithoutexpiry
      - eval_time: 28m
        alertname: TowerLockKeyWithoutExpiry
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, lock: orders}
            exp_annotations:
              summary: A Redis key without a TTL is blocking a lock.
              description: Another program wrote a Redis key without a TTL, and lock orders in shop needs that key. Requests for the key fail. Run `locks list` and look for 'no expiry'. The key may be that program's data, so delete it only if it is a lock whose work has finished.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockkeywithoutexpiry
      - {eval_time: 32m, alertname: TowerLockKeyWithoutExpiry}
  # hanging: it does not come back. restarted: its counters begin again. long ago: restarted before. removed: it is no target any more.
  # other: it has no lock metrics.
  # The extra millisecond gives the same value in Prometheus 2 and 3: see disruptions.yml.
  - name: instance that does not answer, or misses scrapes without a restart, warns
    interval: 30s1ms
    input_series:
      - {series: 'up{job="shop",instance="a"}', values: '1x40 0 1 0 1 1 0 1 0 1 1 0 1 0 1 1 0 1 0 1 1 1x60'}
      - {series: 'tower_lock_build_info{job="shop",instance="a",version="0.1.0"}', values: '1x120'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+100x40 4100+100x80'}
      - {series: 'up{job="shop",instance="hanging"}', values: '1x40 0x80'}
      - {series: 'tower_lock_build_info{job="shop",instance="hanging",version="0.1.0"}', values: '1x40 _x80'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="hanging",lock="orders",outcome="acquired"}', values: '0+100x40 _x80'}
      - {series: 'up{job="shop",instance="restarted"}', values: '1x40 0 1 0 1 1 0 1 0 1 1 0 1 0 1 1 0 1 0 1 1 1x60'}
      - {series: 'tower_lock_build_info{job="shop",instance="restarted",version="0.1.0"}', values: '1x120'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="restarted",lock="orders",outcome="acquired"}', values: '0+100x40 1+3x5 1+3x5 1+3x5 1+3x80'}
      - {series: 'up{job="shop",instance="long ago"}', values: '1x40 0 1 0 1 1 0 1 0 1 1 0 1 0 1 1 0 1 0 1 1 1x60'}
      - {series: 'tower_lock_build_info{job="shop",instance="long ago",version="0.1.0"}', values: '1x120'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="long ago",lock="orders",outcome="acquired"}', values: '900+100x5 0+100x120'}
      - {series: 'up{job="shop",instance="removed"}', values: '1x40 0x3 stale'}
      - {series: 'tower_lock_build_info{job="shop",instance="removed",version="0.1.0"}', values: '1x40 stale'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="removed",lock="orders",outcome="acquired"}', values: '0+100x40 stale'}
      - {series: 'up{job="shop",instance="other"}', values: '1x40 0 1 0 1 1 0 1 0 1 1 0 1 0 1 1 0 1 0 1 1 1x60'}
    alert_rule_test:
      - {eval_time: 22m, alertname: TowerLockInstanceSilent}
      - eval_time: 27m
        alertname: TowerLockInstanceSilent
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, instance: a}
            exp_annotations:
              summary: An instance that uses locks does not answer.
              description: Instance a of shop answered only 60% of its scrapes in 5 minutes, and has not restarted. Check whether the process hangs or has exited.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockinstancesilent
          - exp_labels: {severity: warning, job: shop, instance: long ago}
            exp_annotations:
              summary: An instance that uses locks does not answer.
              description: Instance long ago of shop answered only 60% of its scrapes in 5 minutes, and has not restarted. Check whether the process hangs or has exited.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockinstancesilent
          - exp_labels: {severity: warning, job: shop, instance: hanging}
            exp_annotations:
              summary: An instance that uses locks does not answer.
              description: Instance hanging of shop answered only 0% of its scrapes in 5 minutes, and has not restarted. Check whether the process hangs or has exited.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockinstancesilent
      - eval_time: 45m
        alertname: TowerLockInstanceSilent
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, instance: hanging}
            exp_annotations:
              summary: An instance that uses locks does not answer.
              description: Instance hanging of shop answered only 0% of its scrapes in 5 minutes, and has not restarted. Check whether the process hangs or has exited.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockinstancesilent
  # b: it works. blip: for a minute only.
  - name: instance that cannot use the store pages after two minutes, although others can
    interval: 1m
    input_series:
      - {series: 'tower_lock_store_up{job="shop",instance="a",store="main"}', values: '1x10 0x10 1x10'}
      - {series: 'tower_lock_store_up{job="shop",instance="b",store="main"}', values: '1x30'}
      - {series: 'tower_lock_store_up{job="shop",instance="blip",store="main"}', values: '1x10 0x2 1x20'}
    alert_rule_test:
      - {eval_time: 12m, alertname: TowerLockStoreDown}
      - eval_time: 14m
        alertname: TowerLockStoreDown
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, instance: a, store: main}
            exp_annotations:
              summary: An instance cannot use the lock store.
              description: Instance a of shop cannot use store main, so its requests fail or run without a lock. Check that Redis is running and reachable.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockstoredown
      - {eval_time: 22m, alertname: TowerLockStoreDown}
  - name: errors that do not heal page after four minutes, a single one and a failover do not
    interval: 30s
    input_series:
      - {series: 'tower_lock_store_errors_total{job="shop",instance="a",store="main",operation="acquire",kind="oom"}', values: '0x10 0+5x40'}
      - {series: 'tower_lock_store_errors_total{job="shop",instance="b",store="main",operation="acquire",kind="oom"}', values: '0x10 0+5x40'}
      - {series: 'tower_lock_store_errors_total{job="shop",instance="a",store="main",operation="acquire",kind="noperm"}', values: '0x10 1x40'}
      - {series: 'tower_lock_store_errors_total{job="shop",instance="a",store="main",operation="acquire",kind="timeout"}', values: '0+5x50'}
      - {series: 'tower_lock_store_errors_total{job="shop",instance="a",store="main",operation="acquire",kind="connect"}', values: '0+5x50'}
      - {series: 'tower_lock_store_errors_total{job="shop",instance="a",store="main",operation="acquire",kind="loading"}', values: '0+5x50'}
      - {series: 'tower_lock_store_errors_total{job="shop",instance="a",store="main",operation="acquire",kind="busy"}', values: '0+5x50'}
      - {series: 'tower_lock_store_errors_total{job="shop",instance="a",store="main",operation="acquire",kind="clusterdown"}', values: '0+5x50'}
      - {series: 'tower_lock_store_errors_total{job="shop",instance="a",store="main",operation="watch",kind="noperm"}', values: '0+1x50'}
    alert_rule_test:
      - {eval_time: 6m, alertname: TowerLockStoreRefuses}
      - eval_time: 10m
        alertname: TowerLockStoreRefuses
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, store: main, kind: oom}
            exp_annotations:
              summary: The lock store refuses commands.
              description: Store main refuses commands from shop with the error oom. Retrying will not help. The runbook lists the fix for each error.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockstorerefuses
  - name: errors that have ended are forgotten
    interval: 30s
    input_series:
      - {series: 'tower_lock_store_errors_total{job="shop",instance="a",store="main",operation="acquire",kind="oom"}', values: '0x10 0+5x8 40x60'}
    alert_rule_test:
      - eval_time: 10m
        alertname: TowerLockStoreRefuses
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, store: main, kind: oom}
            exp_annotations:
              summary: The lock store refuses commands.
              description: Store main refuses commands from shop with the error oom. Retrying will not help. The runbook lists the fix for each error.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockstorerefuses
      - {eval_time: 12m, alertname: TowerLockStoreRefuses}
  - name: one slow instance of many warns once for all its commands, failed commands do not count
    interval: 1m
    input_series:
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="a",store="main",operation="acquire",outcome="ok",le="0.1"}', values: '0+980x40'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="a",store="main",operation="acquire",outcome="ok",le="0.25"}', values: '0+1000x40'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="a",store="main",operation="acquire",outcome="ok",le="+Inf"}', values: '0+1000x40'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="a",store="main",operation="release",outcome="ok",le="0.1"}', values: '0+980x40'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="a",store="main",operation="release",outcome="ok",le="0.25"}', values: '0+1000x40'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="a",store="main",operation="release",outcome="ok",le="+Inf"}', values: '0+1000x40'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="b",store="main",operation="acquire",outcome="ok",le="0.1"}', values: '0+20000x40'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="b",store="main",operation="acquire",outcome="ok",le="0.25"}', values: '0+20000x40'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="b",store="main",operation="acquire",outcome="ok",le="+Inf"}', values: '0+20000x40'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="b",store="main",operation="renew",outcome="error",le="0.1"}', values: '0+0x40'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="b",store="main",operation="renew",outcome="error",le="0.25"}', values: '0+1000x40'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="b",store="main",operation="renew",outcome="error",le="+Inf"}', values: '0+1000x40'}
    alert_rule_test:
      - {eval_time: 10m, alertname: TowerLockStoreSlow}
      - eval_time: 13m
        alertname: TowerLockStoreSlow
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, store: main}
            exp_annotations:
              summary: The lock store answers slowly.
              description: Commands to store main take 175ms (99th percentile) on the slowest instance of shop. If all instances are slow, check Redis. Otherwise, check that instance's network and CPU.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockstoreslow
  - name: p99 of 150 ms warns and 99 ms does not
    interval: 1m
    input_series:
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="a",store="main",operation="acquire",outcome="ok",le="0.1"}', values: '0+985x40'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="a",store="main",operation="acquire",outcome="ok",le="0.25"}', values: '0+1000x40'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="a",store="main",operation="acquire",outcome="ok",le="+Inf"}', values: '0+1000x40'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="a",store="calm",operation="acquire",outcome="ok",le="0.1"}', values: '0+991x40'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="a",store="calm",operation="acquire",outcome="ok",le="0.25"}', values: '0+1000x40'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="a",store="calm",operation="acquire",outcome="ok",le="+Inf"}', values: '0+1000x40'}
    alert_rule_test:
      - eval_time: 13m
        alertname: TowerLockStoreSlow
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, store: main}
            exp_annotations:
              summary: The lock store answers slowly.
              description: Commands to store main take 150ms (99th percentile) on the slowest instance of shop. If all instances are slow, check Redis. Otherwise, check that instance's network and CPU.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockstoreslow
  - name: with little traffic, 15 slow commands in five minutes warn and 7 do not
    interval: 1m
    input_series:
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="a",store="main",operation="acquire",outcome="ok",le="0.1"}', values: '0+47x40'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="a",store="main",operation="acquire",outcome="ok",le="0.25"}', values: '0+50x40'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="a",store="main",operation="acquire",outcome="ok",le="+Inf"}', values: '0+50x40'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="a",store="calm",operation="acquire",outcome="ok",le="0.1"}', values: '0+48.5x40'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="a",store="calm",operation="acquire",outcome="ok",le="0.25"}', values: '0+50x40'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="a",store="calm",operation="acquire",outcome="ok",le="+Inf"}', values: '0+50x40'}
    alert_rule_test:
      - eval_time: 16m
        alertname: TowerLockStoreSlow
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, store: main}
            exp_annotations:
              summary: The lock store answers slowly.
              description: Commands to store main take 225ms (99th percentile) on the slowest instance of shop. If all instances are slow, check Redis. Otherwise, check that instance's network and CPU.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockstoreslow
  - name: slow commands are forgotten five minutes later
    interval: 1m
    input_series:
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="a",store="main",operation="acquire",outcome="ok",le="0.1"}', values: '0x8 0+1000x50'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="a",store="main",operation="acquire",outcome="ok",le="0.25"}', values: '0+1000x58'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="a",store="main",operation="acquire",outcome="ok",le="+Inf"}', values: '0+1000x58'}
    alert_rule_test:
      - {eval_time: 9m, alertname: TowerLockStoreSlow}
      - {eval_time: 14m, alertname: TowerLockStoreSlow}
      - {eval_time: 16m, alertname: TowerLockStoreSlow}
  # few: 7 in the long window, and many before it. some: 15 on two instances.
  - name: a burn of 1h needs more than ten errors
    interval: 1m
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="few",outcome="error"}', values: '0+100x2 200+0.12x70'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="some",outcome="error"}', values: '0+0.125x72'}
      - {series: 'tower_lock_calls_total{job="shop",instance="b",lock="some",outcome="error"}', values: '0+0.125x72'}
    promql_expr_test:
      - expr: count by (lock) (ALERTS{alertname="TowerLockErrorBudgetBurn", alertstate="firing", long="1h"})
        eval_time: 70m
        exp_samples: [{labels: '{lock="some"}', value: 1}]
  - name: a latency burn of 1h needs more than ten slow acquisitions
    interval: 1m
    input_series:
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="few",outcome="acquired"}', values: '0+100x2 200+0.12x70'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="few",outcome="contended"}', values: '0+100x72'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="few",outcome="acquired",le="0.25"}', values: '0x72'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="some",outcome="acquired"}', values: '0+0.125x72'}
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="b",lock="some",outcome="acquired"}', values: '0+0.125x72'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="some",outcome="acquired",le="0.25"}', values: '0x72'}
    promql_expr_test:
      - expr: count by (lock) (ALERTS{alertname="TowerLockLatencyBudgetBurn", alertstate="firing", long="1h"})
        eval_time: 70m
        exp_samples: [{labels: '{lock="some"}', value: 1}]
  - name: a change of the leader is silent, and a name without a leader fires
    interval: 1m
    input_series:
      - {series: 'tower_lock_leader{job="shop",instance="a",lock="outbox"}', values: '1x4 0x30'}
      - {series: 'tower_lock_leader{job="shop",instance="b",lock="outbox"}', values: '0x6 1x7 0x20'}
      - {series: 'tower_lock_leader{job="shop",instance="a",lock="mail"}', values: '1x35'}
    alert_rule_test:
      - {eval_time: 6m, alertname: TowerLockNoLeader}
      - {eval_time: 14m, alertname: TowerLockNoLeader}
      - eval_time: 19m
        alertname: TowerLockNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, lock: outbox}
            exp_annotations:
              summary: No instance is the leader.
              description: No instance of shop is the leader for outbox, so the leader's work is not running. Check that the instances are up and can reach Redis.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlocknoleader
  - name: a leader whose instances are all gone fires for an hour
    interval: 1m
    input_series:
      - {series: 'tower_lock_leader{job="shop",instance="a",lock="outbox"}', values: '1x4 stale'}
    alert_rule_test:
      - eval_time: 60m
        alertname: TowerLockNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, lock: outbox}
            exp_annotations:
              summary: No instance is the leader.
              description: No instance of shop is the leader for outbox, so the leader's work is not running. Check that the instances are up and can reach Redis.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlocknoleader
      - {eval_time: 70m, alertname: TowerLockNoLeader}
  - name: one instance without buckets fires for its job
    interval: 1m
    input_series:
      - {series: 'tower_lock_store_operation_duration_seconds_count{job="shop",instance="a"}', values: '0x10'}
      - {series: 'tower_lock_store_operation_duration_seconds_count{job="shop",instance="b"}', values: '0x10'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="b",le="0.1"}', values: '0x10'}
      - {series: 'tower_lock_store_operation_duration_seconds_count{job="bank",instance="a"}', values: '0x10'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="bank",instance="a",le="0.1"}', values: '0x10'}
    alert_rule_test:
      - {eval_time: 4m, alertname: TowerLockBucketsMissing}
      - eval_time: 6m
        alertname: TowerLockBucketsMissing
        exp_alerts:
          - exp_labels: {severity: warning, job: shop}
            exp_annotations:
              summary: Lock latency metrics are exported without the required histogram buckets.
              description: shop has missing or wrong histogram buckets, so latency panels are empty or wrong, and the alert for a slow Redis cannot fire. Set the buckets as described in guide/metrics.md.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockbucketsmissing
  # promtool 2.42 cannot write a native histogram, so a number stands in for it. incidents/native.py uses real ones.
  - name: histograms that are stored only as native ones fire, and those stored in both forms do not
    interval: 1m
    input_series:
      - {series: 'tower_lock_store_operation_duration_seconds{job="shop",instance="a"}', values: '0x10'}
      - {series: 'tower_lock_store_operation_duration_seconds{job="bank",instance="a"}', values: '0x10'}
      - {series: 'tower_lock_store_operation_duration_seconds_count{job="bank",instance="a"}', values: '0x10'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="bank",instance="a",le="0.1"}', values: '0x10'}
    alert_rule_test:
      - {eval_time: 4m, alertname: TowerLockBucketsMissing}
      - eval_time: 6m
        alertname: TowerLockBucketsMissing
        exp_alerts:
          - exp_labels: {severity: warning, job: shop}
            exp_annotations:
              summary: Lock latency metrics are exported without the required histogram buckets.
              description: shop has missing or wrong histogram buckets, so latency panels are empty or wrong, and the alert for a slow Redis cannot fire. Set the buckets as described in guide/metrics.md.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockbucketsmissing
  - name: an instance that acquires locks fires if its histograms are no longer stored at all
    interval: 1m
    input_series:
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+1x30'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="shop",instance="a",le="0.1"}', values: '0+1x10 stale'}
    alert_rule_test:
      - {eval_time: 19m, alertname: TowerLockBucketsMissing}
      - eval_time: 22m
        alertname: TowerLockBucketsMissing
        exp_alerts:
          - exp_labels: {severity: warning, job: shop}
            exp_annotations:
              summary: Lock latency metrics are exported without the required histogram buckets.
              description: shop has missing or wrong histogram buckets, so latency panels are empty or wrong, and the alert for a slow Redis cannot fire. Set the buckets as described in guide/metrics.md.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockbucketsmissing
  - name: histograms that are absent because an instance is idle or gone do not fire
    interval: 1m
    input_series:
      # Pushed metrics have no histogram before the first command.
      - {series: 'tower_lock_acquisitions_total{job="pushed",instance="a",lock="orders",outcome="acquired"}', values: '0x15'}
      - {series: 'tower_lock_acquisitions_total{job="pushed",instance="a",lock="orders",outcome="cancelled"}', values: '0+1x15'}
      # The exporter's idle_timeout removes the histogram between rare requests.
      - {series: 'tower_lock_acquisitions_total{job="rare",instance="a",lock="orders",outcome="acquired"}', values: '0 1x7 2x7'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="rare",instance="a",le="0.1"}', values: '_ 1 stale _x6 1 stale'}
      # A slow deployment ends one instance after the other.
      - {series: 'tower_lock_acquisitions_total{job="rolling",instance="a",lock="orders",outcome="acquired"}', values: '0+1x3 stale'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="rolling",instance="a",le="0.1"}', values: '0+1x3 stale'}
      - {series: 'tower_lock_acquisitions_total{job="rolling",instance="b",lock="orders",outcome="acquired"}', values: '0+1x5 stale'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="rolling",instance="b",le="0.1"}', values: '0+1x5 stale'}
      - {series: 'tower_lock_acquisitions_total{job="rolling",instance="c",lock="orders",outcome="acquired"}', values: '0+1x7 stale'}
      - {series: 'tower_lock_store_operation_duration_seconds_bucket{job="rolling",instance="c",le="0.1"}', values: '0+1x7 stale'}
    promql_expr_test:
      # Not even pending.
      - {eval_time: 15m, expr: 'last_over_time(ALERTS{alertname="TowerLockBucketsMissing"}[15m])', exp_samples: []}
