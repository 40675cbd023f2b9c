# promtool test rules upgrades.yml
# Versions up to 0.1.5 count keys, and lack tower_lock_calls_total. The instance keeps its labels.
rule_files: [../../../dashboards/tower-lock.rules.yml, ../../../dashboards/tower-lock.alerts.yml]
evaluation_interval: 15m
group_eval_order:
  - tower-lock.rules
  - tower-lock.job-rules
  - tower-lock.safety
  - tower-lock.leader
  - tower-lock.jobs
  - tower-lock.contention
  - tower-lock.store
  - tower-lock.slo
tests:
  - name: each window counts keys if it includes an old version, and otherwise calls
    interval: 1m
    input_series:
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="old",outcome="error"}', values: '0+4x15'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="new",outcome="error"}', values: '0+4x15'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="new",outcome="error"}', values: '0x15'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="upgraded",outcome="error"}', values: '0+4x15'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="upgraded",outcome="error"}', values: '_x13 0x2'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="reverted",outcome="error"}', values: '0+4x15'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="reverted",outcome="error"}', values: '0x13 stale'}
    promql_expr_test:
      - expr: count by (lock) (job_lock_outcome:tower_lock_calls:increase5m > 0)
        eval_time: 15m
        exp_samples: [{labels: '{lock="old"}', value: 1}, {labels: '{lock="upgraded"}', value: 1}, {labels: '{lock="reverted"}', value: 1}]
      - expr: count by (lock) (job_lock_outcome:tower_lock_calls:increase30m > 0)
        eval_time: 15m
        exp_samples: [{labels: '{lock="old"}', value: 1}, {labels: '{lock="upgraded"}', value: 1}, {labels: '{lock="reverted"}', value: 1}]
      - expr: count by (lock) (job_lock_outcome:tower_lock_calls:increase1h > 0)
        eval_time: 15m
        exp_samples: [{labels: '{lock="old"}', value: 1}, {labels: '{lock="upgraded"}', value: 1}, {labels: '{lock="reverted"}', value: 1}]
      - expr: count by (lock) (job_lock_outcome:tower_lock_calls:increase2h > 0)
        eval_time: 15m
        exp_samples: [{labels: '{lock="old"}', value: 1}, {labels: '{lock="upgraded"}', value: 1}, {labels: '{lock="reverted"}', value: 1}]
      - expr: count by (lock) (job_lock_outcome:tower_lock_calls:increase6h > 0)
        eval_time: 15m
        exp_samples: [{labels: '{lock="old"}', value: 1}, {labels: '{lock="upgraded"}', value: 1}, {labels: '{lock="reverted"}', value: 1}]
      - expr: count by (lock) (job_lock_outcome:tower_lock_calls:increase1d > 0)
        eval_time: 15m
        exp_samples: [{labels: '{lock="old"}', value: 1}, {labels: '{lock="upgraded"}', value: 1}, {labels: '{lock="reverted"}', value: 1}]
      - expr: count by (lock) (job_lock_outcome:tower_lock_calls:increase3d > 0)
        eval_time: 15m
        exp_samples: [{labels: '{lock="old"}', value: 1}, {labels: '{lock="upgraded"}', value: 1}, {labels: '{lock="reverted"}', value: 1}]
  # Requests have four keys, and 10 % are refused until the upgrade after 10 hours. Then 19 % (usual) or 30 % (more) are.
  # five, seven: 10 % throughout, apart from six hours with this many keys a minute and no refusals.
  - name: upgrade warns of refusals only if the share of refused keys doubles too
    interval: 1m
    input_series:
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="usual",outcome="acquired"}', values: '0+390x599 234000+381x120'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="usual",outcome="contended"}', values: '0+10x599 6000+19x120'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="usual",outcome="acquired"}', values: '_x600 0+81x120'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="usual",outcome="contended"}', values: '_x600 0+19x120'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="more",outcome="acquired"}', values: '0+390x599 234000+370x120'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="more",outcome="contended"}', values: '0+10x599 6000+30x120'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="more",outcome="acquired"}', values: '_x600 0+70x120'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="more",outcome="contended"}', values: '_x600 0+30x120'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="five",outcome="acquired"}', values: '0+5x359 1800+390x360'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="five",outcome="contended"}', values: '0x359 0+10x360'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="five",outcome="acquired"}', values: '_x600 0+90x120'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="five",outcome="contended"}', values: '_x600 0+10x120'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="seven",outcome="acquired"}', values: '0+7x359 2520+390x360'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="seven",outcome="contended"}', values: '0x359 0+10x360'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="seven",outcome="acquired"}', values: '_x600 0+90x120'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="seven",outcome="contended"}', values: '_x600 0+10x120'}
    promql_expr_test:
      - expr: count by (lock) (ALERTS{alertname="TowerLockRequestsRefused",alertstate="firing"})
        eval_time: 10h30m
        exp_samples:
          - {labels: '{lock="more"}', value: 1}
          - {labels: '{lock="seven"}', value: 1}
      - expr: count by (lock) (ALERTS{alertname="TowerLockRequestsRefused",alertstate="firing"})
        eval_time: 12h
        exp_samples:
          - {labels: '{lock="more"}', value: 1}
          - {labels: '{lock="seven"}', value: 1}
  - name: a day after an upgrade, refused requests warn even if the share of refused keys is unchanged
    interval: 1m
    input_series:
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+390x1620'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="orders",outcome="contended"}', values: '0+10x1620'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '_x30 0+90x1590'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="contended"}', values: '_x30 0+10x1529 15300+40x60'}
    promql_expr_test:
      - expr: count by (lock) (ALERTS{alertname="TowerLockRequestsRefused",alertstate="firing"})
        eval_time: 27h
        exp_samples:
          - {labels: '{lock="orders"}', value: 1}
  - name: errors under the name of a leader page only if they are calls
    interval: 1m
    input_series:
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="leader",outcome="error"}', values: '0+4x30'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="leader",outcome="error"}', values: '0x30'}
      - {series: 'tower_lock_leader{job="shop",instance="a",lock="leader"}', values: '1x30'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="shared",outcome="error"}', values: '0+4x30'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="shared",outcome="error"}', values: '0+4x30'}
      - {series: 'tower_lock_leader{job="shop",instance="a",lock="shared"}', values: '1x30'}
    promql_expr_test:
      - expr: count by (lock) (ALERTS{alertname="TowerLockErrorBudgetBurn",alertstate="firing",long="1h"})
        eval_time: 30m
        exp_samples:
          - {labels: '{lock="shared"}', value: 1}
