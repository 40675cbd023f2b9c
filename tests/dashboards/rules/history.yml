# promtool test rules history.yml
# The counters have a history, but the recorded series begin after 3 hours, as when the rules are loaded or
# get new labels. promtool would record from the start, so the recorded series are input here.
rule_files: [../../../dashboards/tower-lock.alerts.yml]
evaluation_interval: 5m
tests:
  - name: usual refusals do not warn when the rules are new, and more than twice as many do
    interval: 1m
    input_series:
      - {series: 'tower_lock_calls_total{cluster="eu",namespace="prod",job="shop",instance="a",lock="usual",outcome="acquired"}', values: '0+900x240'}
      - {series: 'tower_lock_calls_total{cluster="eu",namespace="prod",job="shop",instance="a",lock="usual",outcome="contended"}', values: '0+100x240'}
      - {series: 'job_lock:tower_lock_refused_per_acquisitions:ratio_rate5m{cluster="eu",namespace="prod",job="shop",lock="usual"}', values: '_x180 0.1x60'}
      - {series: 'tower_lock_calls_total{cluster="eu",namespace="prod",job="shop",instance="a",lock="more",outcome="acquired"}', values: '0+900x180 162000+700x60'}
      - {series: 'tower_lock_calls_total{cluster="eu",namespace="prod",job="shop",instance="a",lock="more",outcome="contended"}', values: '0+100x180 18000+300x60'}
      - {series: 'job_lock:tower_lock_refused_per_acquisitions:ratio_rate5m{cluster="eu",namespace="prod",job="shop",lock="more"}', values: '_x180 0.3x60'}
    promql_expr_test:
      - expr: count by (lock) (ALERTS{alertname="TowerLockRequestsRefused",alertstate="firing"})
        eval_time: 210m
        exp_samples: [{labels: '{lock="more"}', value: 1}]
  # Locked requests pause after 200 minutes.
  - name: usual requests without a key do not page when the rules are new, and more than twice as many do
    interval: 1m
    input_series:
      - {series: 'job_lock:tower_lock_acquisitions:rate5m{cluster="eu",namespace="prod",job="shop",lock="usual"}', values: '_x180 20x20 0x40'}
      - {series: 'tower_lock_bypassed_total{cluster="eu",namespace="prod",job="shop",instance="a",lock="usual",reason="no_key"}', values: '0+600x240'}
      - {series: 'job_lock_reason:tower_lock_bypassed:rate5m{cluster="eu",namespace="prod",job="shop",lock="usual",reason="no_key"}', values: '_x180 10x60'}
      - {series: 'job_lock:tower_lock_acquisitions:rate5m{cluster="eu",namespace="prod",job="shop",lock="more"}', values: '_x180 20x20 0x40'}
      - {series: 'tower_lock_bypassed_total{cluster="eu",namespace="prod",job="shop",instance="a",lock="more",reason="no_key"}', values: '0+600x200 120000+1800x40'}
      - {series: 'job_lock_reason:tower_lock_bypassed:rate5m{cluster="eu",namespace="prod",job="shop",lock="more",reason="no_key"}', values: '_x180 10x20 30x40'}
    promql_expr_test:
      - expr: count by (lock) (ALERTS{alertname="TowerLockNotLocking",alertstate="firing"})
        eval_time: 220m
        exp_samples: [{labels: '{lock="more"}', value: 1}]
