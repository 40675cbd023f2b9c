# promtool test rules workers.yml
# Web and worker instances share the label `job`, as with one PodMonitor. Only workers have the job
# and the leader. The job's deadline is at 15 minutes, and each disruption starts at 5 minutes.
rule_files: [../../../dashboards/tower-lock.rules.yml, ../../../dashboards/tower-lock.alerts.yml]
evaluation_interval: 1m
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
  - name: only worker is down, so its job and its leader page until it works again
    interval: 1m
    input_series:
      - {series: 'up{job="shop",instance="web"}', values: '1x35'}
      - {series: 'up{job="shop",instance="a"}', values: '1x4 0x24 1x5'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '900x4 stale _x24 4500x5'}
      - {series: 'tower_lock_leader{job="shop",instance="a",lock="outbox"}', values: '1x4 stale _x24 1x5'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '_x30 1800x5'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertname=~"TowerLockJobOverdue|TowerLockNoLeader",alertstate="firing"})
        eval_time: 17m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertname=~"TowerLockJobOverdue|TowerLockNoLeader",alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="TowerLockNoLeader"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertname=~"TowerLockJobOverdue|TowerLockNoLeader",alertstate="firing"})
        eval_time: 22m
        exp_samples:
          - {labels: '{alertname="TowerLockJobOverdue"}', value: 1}
          - {labels: '{alertname="TowerLockNoLeader"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertname=~"TowerLockJobOverdue|TowerLockNoLeader",alertstate="firing"})
        eval_time: 29m
        exp_samples:
          - {labels: '{alertname="TowerLockJobOverdue"}', value: 1}
          - {labels: '{alertname="TowerLockNoLeader"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertname=~"TowerLockJobOverdue|TowerLockNoLeader",alertstate="firing"})
        eval_time: 35m
        exp_samples: []
  - name: worker in a crash loop pages
    interval: 1m
    input_series:
      - {series: 'up{job="shop",instance="web"}', values: '1x35'}
      - {series: 'up{job="shop",instance="a"}', values: '1x4 0x6 1 0x6 1 0x10'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '900x4 stale _x6 4500 stale _x6 4500 stale'}
      - {series: 'tower_lock_leader{job="shop",instance="a",lock="outbox"}', values: '1x4 stale _x6 1 stale _x6 0 stale'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertname=~"TowerLockJobOverdue|TowerLockNoLeader",alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="TowerLockJobOverdue"}', value: 1}
          - {labels: '{alertname="TowerLockNoLeader"}', value: 1}
  - name: pages end when the worker is no longer a target
    interval: 1m
    input_series:
      - {series: 'up{job="shop",instance="web"}', values: '1x35'}
      - {series: 'up{job="shop",instance="a"}', values: '1x4 0x19 stale'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '900x4 stale'}
      - {series: 'tower_lock_leader{job="shop",instance="a",lock="outbox"}', values: '1x4 stale'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertname=~"TowerLockJobOverdue|TowerLockNoLeader",alertstate="firing"})
        eval_time: 24m
        exp_samples:
          - {labels: '{alertname="TowerLockJobOverdue"}', value: 1}
          - {labels: '{alertname="TowerLockNoLeader"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertname=~"TowerLockJobOverdue|TowerLockNoLeader",alertstate="firing"})
        eval_time: 29m
        exp_samples: []
  - name: gap of 12 minutes in the scrapes of the worker does not page, even if its standby is down
    interval: 1m
    input_series:
      - {series: 'up{job="shop",instance="web"}', values: '1x35'}
      - {series: 'up{job="shop",instance="a"}', values: '1x4 0x11 1x10'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '900x4 stale _x11 4500x10'}
      - {series: 'tower_lock_leader{job="shop",instance="a",lock="outbox"}', values: '1x4 stale _x11 1x10'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '_x17 600x10'}
      - {series: 'up{job="shop",instance="b"}', values: '1 0x25'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="b",lock="bills"}', values: '900 stale'}
      - {series: 'tower_lock_leader{job="shop",instance="b",lock="outbox"}', values: '0 stale'}
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname=~"TowerLockJobOverdue|TowerLockNoLeader",alertstate="firing"}[1h])
        eval_time: 25m
        exp_samples: []
  - name: worker that is down does not page if another one takes over
    interval: 1m
    input_series:
      - {series: 'up{job="shop",instance="web"}', values: '1x35'}
      - {series: 'up{job="shop",instance="a"}', values: '1x4 0x20'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '900x4 stale'}
      - {series: 'tower_lock_leader{job="shop",instance="a",lock="outbox"}', values: '1x4 stale'}
      - {series: 'up{job="shop",instance="b"}', values: '1x25'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="b",lock="bills"}', values: '900x9 4500x15'}
      - {series: 'tower_lock_leader{job="shop",instance="b",lock="outbox"}', values: '0x5 1x20'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="b",lock="bills"}', values: '0x9 600x15'}
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname=~"TowerLockJobOverdue|TowerLockNoLeader",alertstate="firing"}[1h])
        eval_time: 25m
        exp_samples: []
  - name: removed job and leader do not page while a web instance is down
    interval: 1m
    input_series:
      - {series: 'up{job="shop",instance="web"}', values: '1x4 0x20'}
      - {series: 'up{job="shop",instance="a"}', values: '1x25'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '900x4 stale'}
      - {series: 'tower_lock_leader{job="shop",instance="a",lock="outbox"}', values: '1x4 stale'}
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname=~"TowerLockJobOverdue|TowerLockNoLeader",alertstate="firing"}[1h])
        eval_time: 25m
        exp_samples: []
  - name: removed job and leader do not page when their worker restarts slowly, twice
    interval: 1m
    input_series:
      - {series: 'up{job="shop",instance="web"}', values: '1x35'}
      - {series: 'up{job="shop",instance="a"}', values: '1x4 0x4 1x7 0x4 1x5'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '900x4 stale'}
      - {series: 'tower_lock_leader{job="shop",instance="a",lock="outbox"}', values: '1x4 stale'}
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname=~"TowerLockJobOverdue|TowerLockNoLeader",alertstate="firing"}[1h])
        eval_time: 25m
        exp_samples: []
  - name: removed job and leader do not page for a worker of that name in another namespace
    interval: 1m
    input_series:
      - {series: 'up{namespace="test",job="shop",instance="a"}', values: '0x25'}
      - {series: 'up{namespace="prod",job="shop",instance="a"}', values: '1x25'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{namespace="prod",job="shop",instance="a",lock="bills"}', values: '900x4 stale'}
      - {series: 'tower_lock_leader{namespace="prod",job="shop",instance="a",lock="outbox"}', values: '1x4 stale'}
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname=~"TowerLockJobOverdue|TowerLockNoLeader",alertstate="firing"}[1h])
        eval_time: 25m
        exp_samples: []
  - name: two gaps of 8 minutes, 20 minutes apart, do not page for the leader
    interval: 1m
    input_series:
      - {series: 'up{job="shop",instance="web"}', values: '1x42'}
      - {series: 'up{job="shop",instance="a"}', values: '1x4 0x7 1x19 0x7 1 1'}
      - {series: 'tower_lock_leader{job="shop",instance="a",lock="outbox"}', values: '1x4 stale _x7 1x19 stale _x7 1 1'}
    promql_expr_test:
      - expr: job_lock:tower_lock_leader_unscraped:group + 0
        eval_time: 40m
        exp_samples: [{labels: '{job="shop",lock="outbox"}', value: 1}]
      - expr: count_over_time(ALERTS{alertname="TowerLockNoLeader",alertstate="firing"}[1h])
        eval_time: 42m
        exp_samples: []
