# promtool test rules disruptions.yml
# The alerts in a first deployment, a gap in the scrapes, a crash loop, with instances that vanish, and with little traffic.
# Each label `job` is a scenario. An expectation is the number of minutes for which the alert has fired so far; a scenario that is
# not listed has raised no alert. Unless a case says otherwise, a job has its ticks at 10 and 70 minutes, and may start 5 minutes late.
#
# A range includes a sample at its very start in Prometheus 2, but not in 3. The extra millisecond
# of each interval keeps samples off that boundary, so both versions count the same minutes.
rule_files: [../../../dashboards/tower-lock.rules.yml, ../../../dashboards/tower-lock.alerts.yml, ../../../dashboards/tower-lock.latency-slo.yml]
evaluation_interval: 1m1ms
group_eval_order:
  - tower-lock.rules
  - tower-lock.job-rules
  - tower-lock.latency-rules
  - tower-lock.safety
  - tower-lock.leader
  - tower-lock.jobs
  - tower-lock.contention
  - tower-lock.store
  - tower-lock.slo
  - tower-lock.latency-slo
tests:
  # Each process is scraped once, in its run, and is restarted after 5 minutes. The run at 45 minutes succeeds.
  # record: the processes read the deadline from Redis. forgets: each expects its own first tick. renamed: each has a new name too.
  - name: crash loop pages once, until a run succeeds
    interval: 1m1ms
    input_series:
      - {series: 'up{job="record",instance="a"}', values: '1x9 1 0x3 1 0x3 1 0x3 1 0x3 1 0x3 1 0x3 1 0x3 1x5'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="record",instance="a",lock="bills"}', values: '1x9 1 stale _x3 1 stale _x3 1 stale _x3 1 stale _x3 1 stale _x3 1 stale _x3 1 stale _x3 2400x5'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="record",instance="a",lock="bills"}', values: '900x9 900 stale _x3 900 stale _x3 900 stale _x3 900 stale _x3 900 stale _x3 900 stale _x3 900 stale _x3 4500x5'}
      - {series: 'tower_lock_job_period_seconds{job="record",instance="a",lock="bills"}', values: '3600x9 3600 stale _x3 3600 stale _x3 3600 stale _x3 3600 stale _x3 3600 stale _x3 3600 stale _x3 3600 stale _x3 3600x5'}
      - {series: 'tower_lock_held{job="record",instance="a",lock="bills"}', values: '0x9 2 stale _x3 2 stale _x3 2 stale _x3 2 stale _x3 2 stale _x3 2 stale _x3 2 stale _x3 0x5'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="forgets",instance="a",lock="bills"}', values: '1x9 0 stale _x3 0 stale _x3 0 stale _x3 0 stale _x3 0 stale _x3 0 stale _x3 0 stale _x3 2400x5'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="forgets",instance="a",lock="bills"}', values: '900x9 900 stale _x3 4500 stale _x3 4500 stale _x3 4500 stale _x3 4500 stale _x3 4500 stale _x3 4500 stale _x3 8100x5'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="renamed",instance="a",lock="bills"}', values: '0x10 stale'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="renamed",instance="a",lock="bills"}', values: '900x10 stale'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="renamed",instance="b",lock="bills"}', values: '_x20 0 stale'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="renamed",instance="b",lock="bills"}', values: '_x20 4500 stale'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="renamed",instance="c",lock="bills"}', values: '_x25 0x19 2400x5'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="renamed",instance="c",lock="bills"}', values: '_x25 4500x19 8100x5'}
    promql_expr_test:
      - expr: sum by (job) (count_over_time(ALERTS{alertname="TowerLockJobOverdue",alertstate="firing"}[1d]))
        eval_time: 23m1s
        exp_samples:
          - {labels: '{job="record"}', value: 1}
          - {labels: '{job="forgets"}', value: 1}
          - {labels: '{job="renamed"}', value: 1}
      - expr: sum by (job) (count_over_time(ALERTS{alertname="TowerLockJobOverdue",alertstate="firing"}[1d]))
        eval_time: 50m1s
        exp_samples:
          - {labels: '{job="record"}', value: 22}
          - {labels: '{job="forgets"}', value: 22}
          - {labels: '{job="renamed"}', value: 22}
  # vanished, down: the instances end at 2 minutes. often: that job runs every minute. removed, renamed, plain: the service continues
  # without the job, plain also without the crate. Its scrapes have a gap later. repaired: the job is removed while it is overdue.
  - name: job whose instances are gone pages, and a removed or renamed job does not
    interval: 1m1ms
    input_series:
      - {series: 'up{job="vanished",instance="a"}', values: '1 1 stale'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="vanished",instance="a",lock="bills"}', values: '900 900 stale'}
      - {series: 'up{job="down",instance="a"}', values: '1 1 0x40'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="down",instance="a",lock="bills"}', values: '900 900 stale'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="often",instance="a",lock="bills"}', values: '1 60 stale'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="often",instance="a",lock="bills"}', values: '120 180 stale'}
      - {series: 'tower_lock_build_info{job="removed",instance="a"}', values: '1x20 stale _x10 1x10'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="removed",instance="a",lock="bills"}', values: '900 900 stale'}
      - {series: 'up{job="plain",instance="a"}', values: '1x40'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="plain",instance="a",lock="bills"}', values: '900 900 stale'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="renamed",instance="a",lock="bills"}', values: '900 900 stale'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="renamed",instance="b",lock="invoices"}', values: '_x2 4500x40'}
      - {series: 'up{job="repaired",instance="a"}', values: '1x40'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="repaired",instance="a",lock="bills"}', values: '900x24 stale'}
    promql_expr_test:
      - expr: sum by (job) (count_over_time(ALERTS{alertname="TowerLockJobOverdue",alertstate="firing"}[1d]))
        eval_time: 15m1s
        exp_samples:
          - {labels: '{job="often"}', value: 2}
      - expr: sum by (job) (count_over_time(ALERTS{alertname="TowerLockJobOverdue",alertstate="firing"}[1d]))
        eval_time: 40m1s
        exp_samples:
          - {labels: '{job="often"}', value: 27}
          - {labels: '{job="vanished"}', value: 20}
          - {labels: '{job="down"}', value: 20}
          - {labels: '{job="repaired"}', value: 13}
  # often: the job runs every minute. across: the deadline is in the gap. running: a run has begun at 10 minutes, and is past its deadline.
  # killed: the instance of a long run does not return, and the other one does not run the job.
  - name: gap of 12 minutes in the scrapes does not make a job overdue
    interval: 1m1ms
    input_series:
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="often",instance="a",lock="bills"}', values: '1+60x9 stale _x11 1321+60x20'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="often",instance="a",lock="bills"}', values: '120+60x9 stale _x11 1440+60x20'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="across",instance="a",lock="bills"}', values: '1x9 stale _x11 600x20'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="across",instance="a",lock="bills"}', values: '900x9 stale _x11 4500x20'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="running",instance="a",lock="bills"}', values: '900x19 stale _x11 900x10'}
      - {series: 'tower_lock_job_period_seconds{job="running",instance="a",lock="bills"}', values: '3600x19 stale _x11 3600x10'}
      - {series: 'tower_lock_held{job="running",instance="a",lock="bills"}', values: '0x9 2x9 stale _x11 2x10'}
      - {series: 'tower_lock_oldest_hold_seconds{job="running",instance="a",lock="bills"}', values: '0x9 0+60x9 stale _x11 1320+60x10'}
      - {series: 'tower_lock_held{job="killed",instance="a",lock="bills"}', values: '2x19 stale'}
      - {series: 'tower_lock_oldest_hold_seconds{job="killed",instance="a",lock="bills"}', values: '3000+60x19 stale'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="killed",instance="b",lock="bills"}', values: '900x42'}
      - {series: 'tower_lock_job_period_seconds{job="killed",instance="b",lock="bills"}', values: '3600x42'}
    promql_expr_test:
      - expr: sum by (job) (count_over_time(ALERTS{alertname="TowerLockJobOverdue",alertstate="firing"}[1d]))
        eval_time: 42m1s
        exp_samples:
          - {labels: '{job="killed"}', value: 11}
  # Each try takes 5 minutes and fails. The next tick is at 38 minutes, and the one at 70 minutes succeeds.
  - name: tries of the next tick do not end the page of an overdue job
    interval: 1m1ms
    input_series:
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '1x74 4200x5'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '900x74 6300x5'}
      - {series: 'tower_lock_job_period_seconds{job="shop",instance="a",lock="bills"}', values: '1800x80'}
      - {series: 'tower_lock_held{job="shop",instance="a",lock="bills"}', values: '0x9 2x4 0x22 2x4 0 2x4 0x20 2x4 0x5'}
    promql_expr_test:
      - expr: sum by (job) (count_over_time(ALERTS{alertname="TowerLockJobOverdue",alertstate="firing"}[1d]))
        eval_time: 22m1s
        exp_samples:
          - {labels: '{job="shop"}', value: 2}
      - expr: sum by (job) (count_over_time(ALERTS{alertname="TowerLockJobOverdue",alertstate="firing"}[1d]))
        eval_time: 80m1s
        exp_samples:
          - {labels: '{job="shop"}', value: 54}
  - name: warning of an overdue job stays between its ticks, until a run succeeds
    interval: 1m1ms
    input_series:
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '1x73 4200x30'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '900x73 8100x30'}
      - {series: 'tower_lock_job_runs_total{job="shop",instance="a",lock="bills",outcome="failed"}', values: '0x9 1x90'}
      - {series: 'tower_lock_job_runs_total{job="shop",instance="a",lock="bills",outcome="succeeded"}', values: '0x73 1x30'}
    promql_expr_test:
      - expr: sum by (job) (count_over_time(ALERTS{alertname="TowerLockJobFailing",alertstate="firing"}[1d]))
        eval_time: 20m1s
        exp_samples:
          - {labels: '{job="shop"}', value: 1}
      - expr: sum by (job) (count_over_time(ALERTS{alertname="TowerLockJobFailing",alertstate="firing"}[1d]))
        eval_time: 95m1s
        exp_samples:
          - {labels: '{job="shop"}', value: 69}
  # Each job fails once. Its deadline stays 2 or 4 minutes behind.
  - name: failure of a job that is at most 3 minutes past its deadline stops warning
    interval: 1m1ms
    input_series:
      - {series: 'tower_lock_job_runs_total{job="near",instance="a",lock="bills",outcome="failed"}', values: '0 1x45'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="near",instance="a",lock="bills"}', values: '1+60x45'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="near",instance="a",lock="bills"}', values: '-120+60x45'}
      - {series: 'tower_lock_job_runs_total{job="late",instance="a",lock="bills",outcome="failed"}', values: '0 1x45'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="late",instance="a",lock="bills"}', values: '1+60x45'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="late",instance="a",lock="bills"}', values: '-240+60x45'}
    promql_expr_test:
      - expr: sum by (job) (count_over_time(ALERTS{alertname="TowerLockJobFailing",alertstate="firing"}[1d]))
        eval_time: 45m1s
        exp_samples:
          - {labels: '{job="near"}', value: 20}
          - {labels: '{job="late"}', value: 35}
    # The job has no recent run, so the text must not state a share.
    alert_rule_test:
      - eval_time: 45m1s
        alertname: TowerLockJobFailing
        exp_alerts:
          - exp_labels: {severity: warning, job: late, lock: bills}
            exp_annotations:
              summary: Most runs of a job or a leader are failing.
              description: Earlier runs of bills in late returned an error or panicked, and the job became overdue. Look for the cause in the log.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockjobfailing
  # older: the next key has an older success. first: it has none. added: a new key with an earlier deadline never succeeds.
  # left: the only key is dropped. one: only one of two instances has dropped it. stuck: a restart after the success hides nothing.
  # often: a nightly job gets a period of seconds, and never succeeds. again: a dropped job returns, and is behind.
  - name: keys of one name raise nothing when the gauges switch between them, and a key that is behind pages
    interval: 1m1ms
    input_series:
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="older",instance="a",lock="bills"}', values: '300x9 100x30'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="older",instance="a",lock="bills"}', values: '900x9 4500x30'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="first",instance="a",lock="bills"}', values: '300x9 0x30'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="first",instance="a",lock="bills"}', values: '900x9 4500x30'}
      - {series: 'tower_lock_job_runs_total{job="first",instance="a",lock="bills",outcome="succeeded"}', values: '0x9 1x30'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="added",instance="a",lock="bills"}', values: '1x4 0x35'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="added",instance="a",lock="bills"}', values: '87300x4 900x35'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="left",instance="a",lock="bills"}', values: '900x9 Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="one",instance="a",lock="bills"}', values: '1x30'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="one",instance="a",lock="bills"}', values: '900x9 Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="one",instance="b",lock="bills"}', values: '900x30'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="again",instance="a",lock="bills"}', values: 'Inf Inf stale _x17 900x10'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="stuck",instance="a",lock="bills"}', values: '0 60x8 0x30'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="stuck",instance="a",lock="bills"}', values: '300 900x8 4500x30'}
      - {series: 'tower_lock_job_runs_total{job="stuck",instance="a",lock="bills",outcome="succeeded"}', values: '0 1x8 0x30'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="often",instance="a",lock="bills"}', values: '1x4 0x35'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="often",instance="a",lock="bills"}', values: '87300x4 180x35'}
    promql_expr_test:
      - expr: sum by (job) (count_over_time(ALERTS{alertname="TowerLockJobOverdue",alertstate="firing"}[1d]))
        eval_time: 30m1s
        exp_samples:
          - {labels: '{job="added"}', value: 10}
          - {labels: '{job="one"}', value: 10}
          - {labels: '{job="stuck"}', value: 10}
          - {labels: '{job="often"}', value: 22}
          - {labels: '{job="again"}', value: 8}
  # The deadline moves at 10 minutes. left: the process had restarted before. reset, down: the process restarts then.
  - name: key that is dropped before a key without a success raises nothing, but a restart hides no deadline
    interval: 1m1ms
    input_series:
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="left",instance="a",lock="bills"}', values: '900x9 4500x20'}
      - {series: 'up{job="left",instance="a"}', values: '1 0 1x28'}
      - {series: 'tower_lock_store_operation_duration_seconds_count{job="left",instance="a"}', values: '9 0+1x29'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="reset",instance="a",lock="bills"}', values: '900x9 4500x20'}
      - {series: 'up{job="reset",instance="a"}', values: '1x30'}
      - {series: 'tower_lock_store_operation_duration_seconds_count{job="reset",instance="a"}', values: '9x9 1x20'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="down",instance="a",lock="bills"}', values: '900x9 4500x20'}
      - {series: 'up{job="down",instance="a"}', values: '1x8 0 1x20'}
      - {series: 'tower_lock_store_operation_duration_seconds_count{job="down",instance="a"}', values: '0x30'}
    promql_expr_test:
      - expr: sum by (job) (count_over_time(ALERTS{alertname="TowerLockJobOverdue",alertstate="firing"}[1d]))
        eval_time: 30m1s
        exp_samples:
          - {labels: '{job="reset"}', value: 10}
          - {labels: '{job="down"}', value: 10}
  - name: instance that has missed the end of a run does not page when it is the last one
    interval: 1m1ms
    input_series:
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '1x17 600 stale'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '900x17 4500 stale'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="b",lock="bills"}', values: '1x35'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="b",lock="bills"}', values: '900x35'}
    promql_expr_test:
      - expr: sum by (job) (count_over_time(ALERTS{alertname="TowerLockJobOverdue",alertstate="firing"}[1d]))
        eval_time: 35m1s
        exp_samples: []
  # short, long: gaps of 12 and 25 minutes. during: the job fails in the gap. again: the restarted process fails in its first run_once.
  # restarted: the same, without a scrape in between. idle: the restarted process has not run the job.
  - name: old failure does not warn after a gap in the scrapes, and a new one does
    interval: 1m1ms
    input_series:
      - {series: 'tower_lock_build_info{job="short",instance="a"}', values: '1x34 stale _x11 1x50'}
      - {series: 'tower_lock_job_runs_total{job="short",instance="a",lock="bills",outcome="failed"}', values: '0 1x33 stale _x11 1x50'}
      - {series: 'tower_lock_build_info{job="long",instance="a"}', values: '1x34 stale _x24 1x50'}
      - {series: 'tower_lock_job_runs_total{job="long",instance="a",lock="bills",outcome="failed"}', values: '0 1x33 stale _x24 1x50'}
      - {series: 'tower_lock_build_info{job="during",instance="a"}', values: '1x34 stale _x24 1x50'}
      - {series: 'tower_lock_job_runs_total{job="during",instance="a",lock="bills",outcome="failed"}', values: '0 1x33 stale _x24 2x50'}
      - {series: 'tower_lock_build_info{job="again",instance="a"}', values: '1x100'}
      - {series: 'tower_lock_job_runs_total{job="again",instance="a",lock="bills",outcome="failed"}', values: '0 1x33 stale _x24 1x50'}
      - {series: 'tower_lock_job_runs_total{job="restarted",instance="a",lock="bills",outcome="failed"}', values: '0 2x58 0 2x50'}
      - {series: 'tower_lock_job_runs_total{job="idle",instance="a",lock="bills",outcome="failed"}', values: '0 1x58 0x50'}
    promql_expr_test:
      - expr: sum by (job) (count_over_time(ALERTS{alertname="TowerLockJobFailing",alertstate="firing"}[1d]))
        eval_time: 60m1s
        exp_samples:
          - {labels: '{job="short"}', value: 20}
          - {labels: '{job="long"}', value: 20}
          - {labels: '{job="during"}', value: 20}
          - {labels: '{job="again"}', value: 20}
          - {labels: '{job="restarted"}', value: 20}
          - {labels: '{job="idle"}', value: 20}
      - expr: sum by (job) (count_over_time(ALERTS{alertname="TowerLockJobFailing",alertstate="firing"}[1d]))
        eval_time: 95m1s
        exp_samples:
          - {labels: '{job="short"}', value: 20}
          - {labels: '{job="long"}', value: 20}
          - {labels: '{job="during"}', value: 40}
          - {labels: '{job="again"}', value: 40}
          - {labels: '{job="restarted"}', value: 40}
          - {labels: '{job="idle"}', value: 20}
  # crashes: each process leads for a minute. blind: no instance leads, and then the scrapes have a gap.
  - name: leader pages if its instances are gone or crash, and not for a gap in the scrapes or its removal
    interval: 1m1ms
    input_series:
      - {series: 'tower_lock_leader{job="gap",instance="a",lock="outbox"}', values: '1x14 stale _x11 1x20'}
      - {series: 'tower_lock_leader{job="gone",instance="a",lock="outbox"}', values: '1x14 stale'}
      - {series: 'tower_lock_leader{job="removed",instance="a",lock="outbox"}', values: '1x14 stale'}
      - {series: 'up{job="removed",instance="a"}', values: '1x24 0x11 1x10'}
      - {series: 'tower_lock_leader{job="crashes",instance="a",lock="outbox"}', values: '1x14 stale _x4 1 stale _x4 1 stale _x4 1 stale _x4 1 stale _x4 1 1x10'}
      - {series: 'tower_lock_leader{job="blind",instance="a",lock="outbox"}', values: '1x14 0x4 stale _x7 0x20'}
    promql_expr_test:
      - expr: sum by (job) (count_over_time(ALERTS{alertname="TowerLockNoLeader",alertstate="firing"}[1d]))
        eval_time: 45m1s
        exp_samples:
          - {labels: '{job="gone"}', value: 17}
          - {labels: '{job="crashes"}', value: 15}
          - {labels: '{job="blind"}', value: 28}
  # That is the case of TowerLockJobFailing. fails: the work fails after 2 s, and runs again a second later. once: it is not run again.
  - name: leader whose work keeps failing does not count as missing if scrapes see it lead
    interval: 1m1ms
    input_series:
      - {series: 'tower_lock_leader{job="fails",instance="a",lock="outbox"}', values: '1 1 0 1 0 1 1 0 0 1 1 0 1 1 1 0'}
      - {series: 'tower_lock_leader{job="once",instance="a",lock="outbox"}', values: '1 0x14'}
    promql_expr_test:
      - expr: group by (job) (count_over_time(ALERTS{alertname="TowerLockNoLeader",alertstate="firing"}[1d]))
        eval_time: 15m1s
        exp_samples: [{labels: '{job="once"}', value: 1}]
  # removed: the instance is no target any more. hangs: it never answers again. early: it ends before the alert.
  - name: store that is down pages once although its instance misses scrapes
    interval: 1m1ms
    input_series:
      - {series: 'tower_lock_store_up{job="gap",instance="a",store="default"}', values: '0x4 stale _x11 0x4 1x10'}
      - {series: 'up{job="gap",instance="a"}', values: '1x4 0x11 1x15'}
      - {series: 'tower_lock_store_up{job="removed",instance="a",store="default"}', values: '0x4 stale'}
      - {series: 'up{job="removed",instance="a"}', values: '1x4 stale'}
      - {series: 'tower_lock_store_up{job="hangs",instance="a",store="default"}', values: '0x4 stale'}
      - {series: 'up{job="hangs",instance="a"}', values: '1x4 0x25'}
      - {series: 'tower_lock_store_up{job="early",instance="a",store="default"}', values: '0 stale'}
      - {series: 'up{job="early",instance="a"}', values: '1 0x30'}
    promql_expr_test:
      - expr: sum by (job) (count_over_time(ALERTS{alertname="TowerLockStoreDown",alertstate="firing"}[1d]))
        eval_time: 30m1s
        exp_samples:
          - {labels: '{job="gap"}', value: 20}
          - {labels: '{job="removed"}', value: 3}
          - {labels: '{job="hangs"}', value: 17}
  # twice: the instance has two outages. earlier: it had another one long before.
  - name: restart of 3 minutes does not warn in a service without requests
    interval: 1m1ms
    input_series:
      - {series: 'up{job="once",instance="a"}', values: '1x14 0x2 1x20'}
      - {series: 'tower_lock_build_info{job="once",instance="a"}', values: '1x35'}
      - {series: 'up{job="twice",instance="a"}', values: '1x14 0 1 0x1 1x20'}
      - {series: 'tower_lock_build_info{job="twice",instance="a"}', values: '1x35'}
      - {series: 'up{job="earlier",instance="a"}', values: '1 0 1x12 0x2 1x20'}
      - {series: 'tower_lock_build_info{job="earlier",instance="a"}', values: '1x35'}
    promql_expr_test:
      - expr: sum by (job) (count_over_time(ALERTS{alertname="TowerLockInstanceSilent",alertstate="firing"}[1d]))
        eval_time: 30m1s
        exp_samples:
          - {labels: '{job="twice"}', value: 1}
  # The store is away for seconds. Jobs and leaders make no calls. shared: requests have the name of a leader.
  - name: errors that a job or a leader retries burn no budget, and those of requests burn it once
    interval: 1m1ms
    input_series:
      - {series: 'tower_lock_acquisitions_total{job="job",instance="a",lock="bills",outcome="error"}', values: '0x4 40x40'}
      - {series: 'tower_lock_acquisitions_total{job="leader",instance="a",lock="bills",outcome="error"}', values: '0x4 40x40'}
      - {series: 'tower_lock_calls_total{job="leader",instance="a",lock="bills",outcome="error"}', values: '0x45'}
      - {series: 'tower_lock_calls_total{job="requests",instance="a",lock="bills",outcome="error"}', values: '0x4 40x40'}
      - {series: 'tower_lock_calls_total{job="shared",instance="a",lock="bills",outcome="error"}', values: '0x4 40x40'}
      - {series: 'tower_lock_job_period_seconds{job="job",instance="a",lock="bills"}', values: '3600x45'}
      - {series: 'tower_lock_leader{job="leader",instance="a",lock="bills"}', values: '1x45'}
      - {series: 'tower_lock_leader{job="shared",instance="a",lock="bills"}', values: '1x45'}
    promql_expr_test:
      - expr: sum by (job) (count_over_time(ALERTS{alertname="TowerLockErrorBudgetBurn",alertstate="firing"}[1d]))
        eval_time: 45m1s
        exp_samples:
          - {labels: '{job="requests"}', value: 2}
          - {labels: '{job="shared"}', value: 2}
      - expr: job_lock:tower_lock_background:group + 0
        eval_time: 45m1s
        exp_samples: [{labels: '{job="job",lock="bills"}', value: 1}, {labels: '{job="leader",lock="bills"}', value: 1}]
  - name: slower burn that continues after a fast one pages half an hour later
    interval: 1m1ms
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="bills",outcome="acquired"}', values: '0+1000x70'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="bills",outcome="error"}', values: '0 500+10x70'}
    promql_expr_test:
      - expr: sum by (job) (count_over_time(ALERTS{alertname="TowerLockErrorBudgetBurn",alertstate="firing",long="6h"}[1d]))
        eval_time: 55m1s
        exp_samples:
          - {labels: '{job="shop"}', value: 7}
  - name: slower burn of the latency budget that continues after a fast one pages half an hour later
    interval: 1m1ms
    input_series:
      - {series: 'tower_lock_acquire_duration_seconds_count{job="shop",instance="a",lock="bills",outcome="acquired"}', values: '0+1000x70'}
      - {series: 'tower_lock_acquire_duration_seconds_bucket{job="shop",instance="a",lock="bills",outcome="acquired",le="0.25"}', values: '0 0+900x70'}
    promql_expr_test:
      - expr: sum by (job) (count_over_time(ALERTS{alertname="TowerLockLatencyBudgetBurn",alertstate="firing",long="6h"}[1d]))
        eval_time: 55m1s
        exp_samples:
          - {labels: '{job="shop"}', value: 6}
  # single: one locked request beside one without a lock each second. later, dozen: those begin after 7 or 12 locked ones.
  # steady: locking ends, and the others continue. grown, doubled: they rise by half, or to 2.5 times as many.
  # sixth, third: they triple, and were 6 or 3 times as many as the locked ones.
  - name: new service whose requests mostly need no lock does not page, and one that stops locking does
    interval: 1m1ms
    input_series:
      - {series: 'tower_lock_calls_total{job="single",instance="a",lock="orders",outcome="acquired"}', values: '0 0 1x40'}
      - {series: 'tower_lock_bypassed_total{job="single",instance="a",lock="orders",reason="no_key"}', values: '0+60x40'}
      - {series: 'tower_lock_calls_total{job="later",instance="a",lock="orders",outcome="acquired"}', values: '0 0 7x40'}
      - {series: 'tower_lock_bypassed_total{job="later",instance="a",lock="orders",reason="no_key"}', values: '0x7 0+60x40'}
      - {series: 'tower_lock_calls_total{job="dozen",instance="a",lock="orders",outcome="acquired"}', values: '0 0 12x40'}
      - {series: 'tower_lock_bypassed_total{job="dozen",instance="a",lock="orders",reason="no_key"}', values: '0x7 0+60x40'}
      - {series: 'tower_lock_calls_total{job="steady",instance="a",lock="orders",outcome="acquired"}', values: '0+120x20 2400x20'}
      - {series: 'tower_lock_bypassed_total{job="steady",instance="a",lock="orders",reason="no_key"}', values: '0+60x40'}
      - {series: 'tower_lock_calls_total{job="grown",instance="a",lock="orders",outcome="acquired"}', values: '0+120x20 2400x20'}
      - {series: 'tower_lock_bypassed_total{job="grown",instance="a",lock="orders",reason="no_key"}', values: '0+60x19 1200+90x20'}
      - {series: 'tower_lock_calls_total{job="doubled",instance="a",lock="orders",outcome="acquired"}', values: '0+120x20 2400x20'}
      - {series: 'tower_lock_bypassed_total{job="doubled",instance="a",lock="orders",reason="no_key"}', values: '0+60x19 1200+150x20'}
      - {series: 'tower_lock_calls_total{job="sixth",instance="a",lock="orders",outcome="acquired"}', values: '0+10x20 200x20'}
      - {series: 'tower_lock_bypassed_total{job="sixth",instance="a",lock="orders",reason="no_key"}', values: '0+60x19 1200+180x20'}
      - {series: 'tower_lock_calls_total{job="third",instance="a",lock="orders",outcome="acquired"}', values: '0+20x20 400x20'}
      - {series: 'tower_lock_bypassed_total{job="third",instance="a",lock="orders",reason="no_key"}', values: '0+60x19 1200+180x20'}
    promql_expr_test:
      - expr: sum by (job) (count_over_time(ALERTS{alertname="TowerLockNotLocking",alertstate="firing"}[1d]))
        eval_time: 35m1s
        exp_samples:
          - {labels: '{job="dozen"}', value: 7}
          - {labels: '{job="doubled"}', value: 7}
          - {labels: '{job="third"}', value: 7}
  - name: requests without a lock that always come while none is locked do not page
    interval: 1m1ms
    input_series:
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0x20 0+120x54 6480x15'}
      - {series: 'tower_lock_bypassed_total{job="shop",instance="a",lock="orders",reason="no_key"}', values: '0+600x20 12000x54 12000+600x15'}
    promql_expr_test:
      - expr: sum by (job) (count_over_time(ALERTS{alertname="TowerLockNotLocking",alertstate="firing"}[1d]))
        eval_time: 90m1s
        exp_samples: []
  - name: contention at the start of a new service does not count as usual
    interval: 1m1ms
    input_series:
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+1000x60'}
      - {series: 'tower_lock_contention_total{job="shop",instance="a",lock="orders"}', values: '0+100x5 500x55'}
    promql_expr_test:
      - expr: sum by (job) (count_over_time(ALERTS{alertname="TowerLockContentionGone",alertstate="firing"}[1d]))
        eval_time: 60m1s
        exp_samples: []
  - name: service with one request an hour raises no alert, also if that request fails
    interval: 1m1ms
    input_series:
      - {series: 'up{job="shop",instance="a"}', values: '1x80'}
      - {series: 'tower_lock_build_info{job="shop",instance="a"}', values: '1x80'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0x4 1x75'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0x4 1x75'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="orders",outcome="error"}', values: '0x64 1x15'}
      - {series: 'tower_lock_calls_total{job="shop",instance="a",lock="orders",outcome="error"}', values: '0x64 1x15'}
      - {series: 'tower_lock_contention_total{job="shop",instance="a",lock="orders"}', values: '0x4 1x75'}
      - {series: 'tower_lock_rejections_total{job="shop",instance="a",lock="orders",status="503"}', values: '0x64 1x15'}
      - {series: 'tower_lock_releases_total{job="shop",instance="a",lock="orders",outcome="error"}', values: '0x4 1x75'}
      - {series: 'tower_lock_renewals_total{job="shop",instance="a",lock="orders",outcome="error"}', values: '0x4 1x75'}
      - {series: 'tower_lock_bypassed_total{job="shop",instance="a",lock="orders",reason="disabled"}', values: '0+6x80'}
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[1d])
        eval_time: 80m1s
        exp_samples: []
