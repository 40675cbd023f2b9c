# promtool test rules jobs.yml
# Unless a case says otherwise, the job has ticks at 10, 70 and 130 minutes (600, 4200 and 7800 s), and may
# start 5 minutes late. So its deadlines are at 900, 4500 and 8100 s.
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
  - name: nightly job whose ten tries fail on two instances warns until after the last one
    interval: 1m
    input_series:
      - {series: 'tower_lock_job_runs_total{job="shop",instance="a",lock="bills",outcome="failed"}', values: '0x9 1x11 2x11 3x11 4x11 5x60'}
      - {series: 'tower_lock_job_runs_total{job="shop",instance="b",lock="bills",outcome="failed"}', values: '0x15 1x11 2x11 3x11 4x11 5x60'}
      - {series: 'tower_lock_job_runs_total{job="shop",instance="a",lock="bills",outcome="succeeded"}', values: '0x120'}
    alert_rule_test:
      - {eval_time: 19m, alertname: TowerLockJobFailing}
      - eval_time: 21m
        alertname: TowerLockJobFailing
        exp_alerts:
          - exp_labels: {severity: warning, job: shop, lock: bills}
            exp_annotations:
              summary: Most runs of a job or a leader are failing.
              description: 100% of the recent runs of bills in shop returned an error or panicked. Look for the cause in the log.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockjobfailing
      - {eval_time: 97m, alertname: TowerLockJobFailing}
    promql_expr_test:
      - expr: count by (lock) (ALERTS{alertname="TowerLockJobFailing",alertstate="firing"})
        eval_time: 50m
        exp_samples: [{labels: '{lock="bills"}', value: 1}]
      - expr: count by (lock) (ALERTS{alertname="TowerLockJobFailing",alertstate="firing"})
        eval_time: 88m
        exp_samples: [{labels: '{lock="bills"}', value: 1}]
  - name: panics and a majority of failures warn, but stopped runs and a successful second try do not
    interval: 1m
    input_series:
      - {series: 'tower_lock_job_runs_total{job="shop",instance="a",lock="panics",outcome="panicked"}', values: '0+1x40'}
      - {series: 'tower_lock_job_runs_total{job="shop",instance="a",lock="most",outcome="failed"}', values: '0+7x40'}
      - {series: 'tower_lock_job_runs_total{job="shop",instance="b",lock="most",outcome="succeeded"}', values: '0+3x40'}
      - {series: 'tower_lock_job_runs_total{job="shop",instance="a",lock="most",outcome="stopped"}', values: '0+9x40'}
      - {series: 'tower_lock_job_runs_total{job="shop",instance="a",lock="half",outcome="failed"}', values: '0+5x40'}
      - {series: 'tower_lock_job_runs_total{job="shop",instance="b",lock="half",outcome="succeeded"}', values: '0+5x40'}
      - {series: 'tower_lock_job_runs_total{job="shop",instance="a",lock="retried",outcome="failed"}', values: '0x9 1x30'}
      - {series: 'tower_lock_job_runs_total{job="shop",instance="b",lock="retried",outcome="succeeded"}', values: '0x15 1x24'}
      - {series: 'tower_lock_job_runs_total{job="shop",instance="a",lock="stopped",outcome="failed"}', values: '0x40'}
      - {series: 'tower_lock_job_runs_total{job="shop",instance="a",lock="stopped",outcome="stopped"}', values: '0+1x40'}
    promql_expr_test:
      - expr: count by (lock) (ALERTS{alertname="TowerLockJobFailing",alertstate="firing"})
        eval_time: 22m
        exp_samples: [{labels: '{lock="panics"}', value: 1}, {labels: '{lock="most"}', value: 1}]
      - expr: count by (lock) (ALERTS{alertname="TowerLockJobFailing",alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{lock="panics"}', value: 1}, {labels: '{lock="most"}', value: 1}]
  - name: leader that keeps failing warns, but not one that has failed once or for a minute
    interval: 1m
    input_series:
      - {series: 'tower_lock_leader{job="shop",instance="a",lock="fails"}', values: '0x40'}
      - {series: 'tower_lock_job_runs_total{job="shop",instance="a",lock="fails",outcome="failed"}', values: '0+50x40'}
      - {series: 'tower_lock_leader{job="shop",instance="a",lock="panics"}', values: '1x40'}
      - {series: 'tower_lock_job_runs_total{job="shop",instance="a",lock="panics",outcome="panicked"}', values: '0+1x40'}
      - {series: 'tower_lock_leader{job="shop",instance="a",lock="once"}', values: '1x40'}
      - {series: 'tower_lock_job_runs_total{job="shop",instance="a",lock="once",outcome="failed"}', values: '0x4 1x36'}
      - {series: 'tower_lock_leader{job="shop",instance="a",lock="burst"}', values: '1x40'}
      - {series: 'tower_lock_job_runs_total{job="shop",instance="a",lock="burst",outcome="failed"}', values: '0x4 40x36'}
      - {series: 'tower_lock_leader{job="shop",instance="a",lock="gone"}', values: '1x5 stale'}
      - {series: 'tower_lock_job_runs_total{job="shop",instance="a",lock="gone",outcome="failed"}', values: '0x4 1 stale'}
      # A scheduled job shares this name, and fails once.
      - {series: 'tower_lock_leader{job="shop",instance="a",lock="shared"}', values: '1x40'}
      - {series: 'tower_lock_job_period_seconds{job="shop",instance="a",lock="shared"}', values: '86400x40'}
      - {series: 'tower_lock_job_runs_total{job="shop",instance="a",lock="shared",outcome="failed"}', values: '0x4 1x36'}
    promql_expr_test:
      - expr: count by (lock) (ALERTS{alertname="TowerLockJobFailing",alertstate="firing"})
        eval_time: 19m
        exp_samples: [{labels: '{lock="fails"}', value: 1}, {labels: '{lock="panics"}', value: 1}, {labels: '{lock="shared"}', value: 1}]
  - name: one failure of run_once warns if its name was that of a leader earlier
    interval: 1m
    input_series:
      - {series: 'tower_lock_leader{job="shop",instance="a",lock="report"}', values: '1 1 stale'}
      - {series: 'tower_lock_job_runs_total{job="shop",instance="a",lock="report",outcome="failed"}', values: '0x19 1x20'}
    promql_expr_test:
      - expr: count(ALERTS{alertname="TowerLockJobFailing",alertstate="firing"})
        eval_time: 34m
        exp_samples: [{labels: '{}', value: 1}]
  - name: first call of run_once that fails warns, also if its process ends
    interval: 1m
    input_series:
      - {series: 'tower_lock_job_runs_total{job="shop",instance="a",lock="first",outcome="failed"}', values: '_x20 1x60'}
      - {series: 'tower_lock_job_runs_total{job="shop",instance="a",lock="first",outcome="succeeded"}', values: '_x20 0x60'}
      - {series: 'tower_lock_job_runs_total{job="shop",instance="a",lock="ended",outcome="failed"}', values: '_x20 1 1 stale'}
      - {series: 'tower_lock_job_runs_total{job="shop",instance="a",lock="fine",outcome="failed"}', values: '_x20 0x60'}
      - {series: 'tower_lock_job_runs_total{job="shop",instance="a",lock="fine",outcome="succeeded"}', values: '_x20 1x60'}
    alert_rule_test:
      - {eval_time: 29m, alertname: TowerLockJobFailing}
      - {eval_time: 55m, alertname: TowerLockJobFailing}
    promql_expr_test:
      - expr: count by (lock) (ALERTS{alertname="TowerLockJobFailing",alertstate="firing"})
        eval_time: 31m
        exp_samples: [{labels: '{lock="first"}', value: 1}, {labels: '{lock="ended"}', value: 1}]
  - name: runs count from zero if the process restarted while it was not scraped
    interval: 1m
    input_series:
      - {series: 'tower_lock_job_runs_total{job="shop",instance="a",lock="bills",outcome="failed"}', values: '5x4 _x20 2x10'}
    promql_expr_test:
      - expr: round(job_lock_outcome:tower_lock_job_runs:increase15m)
        eval_time: 30m
        exp_samples: [{labels: '{job="shop",lock="bills",outcome="failed"}', value: 2}]
  - name: runs of old and new instances add up
    interval: 1m
    input_series:
      - {series: 'tower_lock_job_runs_total{job="shop",instance="a",lock="bills",outcome="failed"}', values: '0+1x40'}
      - {series: 'tower_lock_job_runs_total{job="shop",instance="b",lock="bills",outcome="failed"}', values: '_x25 2x15'}
    promql_expr_test:
      - expr: round(job_lock_outcome:tower_lock_job_runs:increase15m)
        eval_time: 30m
        exp_samples: [{labels: '{job="shop",lock="bills",outcome="failed"}', value: 17}]
  - name: missed tick pages some minutes after its deadline, until the next success
    interval: 1m
    input_series:
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '0x9 600x119 7800x20'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '900x9 4500x119 11700x20'}
      - {series: 'tower_lock_job_period_seconds{job="shop",instance="a",lock="bills"}', values: '3600x150'}
      - {series: 'tower_lock_held{job="shop",instance="a",lock="bills"}', values: '0x150'}
    alert_rule_test:
      - {eval_time: 81m, alertname: TowerLockJobOverdue}
      - eval_time: 82m
        alertname: TowerLockJobOverdue
        exp_alerts:
          - exp_labels: {severity: critical, job: shop, lock: bills}
            exp_annotations:
              summary: A scheduled job is overdue or hangs.
              description: Job bills in shop is 7m 0s past its start deadline without a successful run. Run `locks jobs` to see whether the job hangs, fails or never started.
              runbook_url: https://example.com/tower-redis-lock/RUNBOOK.md#towerlockjoboverdue
      - {eval_time: 131m, alertname: TowerLockJobOverdue}
  - name: job with a period of 5 s raises nothing although each scraped deadline has passed
    interval: 1m
    input_series:
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '0 0 50+60x28'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '0 0+60x29'}
      - {series: 'tower_lock_job_period_seconds{job="shop",instance="a",lock="bills"}', values: '5x30'}
      - {series: 'tower_lock_held{job="shop",instance="a",lock="bills"}', values: '0x30'}
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="TowerLockJobOverdue",alertstate="firing"}[30m])
        eval_time: 30m
        exp_samples: []
  - name: run that is in progress pages only a period after its deadline
    interval: 1m
    input_series:
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '600x150'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '4500x150'}
      - {series: 'tower_lock_job_period_seconds{job="shop",instance="a",lock="bills"}', values: '3600x150'}
      - {series: 'tower_lock_held{job="shop",instance="a",lock="bills"}', values: '0x69 2x80'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="b",lock="bills"}', values: '600x150'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="b",lock="bills"}', values: '4500x150'}
      - {series: 'tower_lock_job_period_seconds{job="shop",instance="b",lock="bills"}', values: '3600x150'}
      - {series: 'tower_lock_held{job="shop",instance="b",lock="bills"}', values: '0x150'}
    alert_rule_test:
      - {eval_time: 137m, alertname: TowerLockJobOverdue}
    promql_expr_test:
      - expr: count by (lock) (ALERTS{alertname="TowerLockJobOverdue",alertstate="firing"})
        eval_time: 139m
        exp_samples: [{labels: '{lock="bills"}', value: 1}]
  - name: tries that keep starting and failing page
    interval: 1m
    input_series:
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '0x9 600x20'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '605x9 610x20'}
      - {series: 'tower_lock_job_period_seconds{job="shop",instance="a",lock="bills"}', values: '5x30'}
      - {series: 'tower_lock_held{job="shop",instance="a",lock="bills"}', values: '0 2 0 2 0 2 0 2 0 2 0 2 0 2 0 2 0 2 0 2 0 2 0 2 0 2 0 2 0 2 0'}
    promql_expr_test:
      - expr: count by (lock) (ALERTS{alertname="TowerLockJobOverdue",alertstate="firing"})
        eval_time: 18m
        exp_samples: [{labels: '{lock="bills"}', value: 1}]
  # A nightly job. b has stopped following the tick at its deadline.
  - name: run of three hours raises nothing, also if only an instance that is replaced has seen its end
    interval: 1m
    input_series:
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '0x189 600x9 stale'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '900x189 87300x9 stale'}
      - {series: 'tower_lock_job_period_seconds{job="shop",instance="a",lock="bills"}', values: '86400x199 stale'}
      - {series: 'tower_lock_held{job="shop",instance="a",lock="bills"}', values: '0x9 2x179 0x9 stale'}
      - {series: 'tower_lock_oldest_hold_seconds{job="shop",instance="a",lock="bills"}', values: '0x9 0+60x179 0x9 stale'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="b",lock="bills"}', values: '0x230'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="b",lock="bills"}', values: '900x230'}
      - {series: 'tower_lock_job_period_seconds{job="shop",instance="b",lock="bills"}', values: '86400x230'}
      - {series: 'tower_lock_held{job="shop",instance="b",lock="bills"}', values: '0x230'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="c",lock="bills"}', values: '_x201 0x29'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="c",lock="bills"}', values: '_x201 87300x29'}
      - {series: 'tower_lock_job_period_seconds{job="shop",instance="c",lock="bills"}', values: '_x201 86400x29'}
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname=~"TowerLockJobOverdue|TowerLockHeldLeak",alertstate="firing"}[230m])
        eval_time: 230m
        exp_samples: []
  - name: rolling restart raises nothing
    interval: 1m
    input_series:
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '0x9 600x29 stale'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '900x9 4500x29 stale'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="b",lock="bills"}', values: '0x9 600x58 stale'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="b",lock="bills"}', values: '900x9 4500x58 stale'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="c",lock="bills"}', values: '_x41 0x29 4200x30'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="c",lock="bills"}', values: '_x41 4500x29 8100x30'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="d",lock="bills"}', values: '_x72 4200x29'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="d",lock="bills"}', values: '_x72 8100x29'}
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="TowerLockJobOverdue",alertstate="firing"}[100m])
        eval_time: 100m
        exp_samples: []
      - expr: job_lock:tower_lock_job_deadline_timestamp_seconds:max + 0
        eval_time: 100m
        exp_samples: [{labels: '{job="shop",lock="bills"}', value: 8100}]
  - name: tick at which all instances were down pages, and new instances do not end the alert
    interval: 1m
    input_series:
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '0x9 600x49 stale'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '900x9 4500x49 stale'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="b",lock="bills"}', values: '_x90 0x20'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="b",lock="bills"}', values: '_x90 8100x20'}
    alert_rule_test:
      - {eval_time: 81m, alertname: TowerLockJobOverdue}
    promql_expr_test:
      - expr: sum(count_over_time(ALERTS{alertname="TowerLockJobOverdue",alertstate="firing"}[1h]))
        eval_time: 94m
        exp_samples: [{labels: '{}', value: 13}]
  - name: job that never succeeds pages although it is restarted before each deadline
    interval: 1m
    input_series:
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '0x12 stale'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '900x12 stale'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="b",lock="bills"}', values: '_x16 0x20'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="b",lock="bills"}', values: '_x16 4500x20'}
    promql_expr_test:
      - expr: count by (lock) (ALERTS{alertname="TowerLockJobOverdue",alertstate="firing"})
        eval_time: 23m
        exp_samples: [{labels: '{lock="bills"}', value: 1}]
  # A nightly job becomes hourly, and misses its second tick.
  - name: shorter schedule counts from its first success
    interval: 1m
    input_series:
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '600x19 stale'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '87300x19 stale'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="b",lock="bills"}', values: '_x20 0x49 4200x80'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="b",lock="bills"}', values: '_x20 4500x49 8100x80'}
    alert_rule_test:
      - {eval_time: 141m, alertname: TowerLockJobOverdue}
    promql_expr_test:
      - expr: count by (lock) (ALERTS{alertname="TowerLockJobOverdue",alertstate="firing"})
        eval_time: 142m
        exp_samples: [{labels: '{lock="bills"}', value: 1}]
  - name: schedule that has ended raises nothing, and a later one pages again
    interval: 1m
    input_series:
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '0x9 stale'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '900x9 stale'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="b",lock="bills"}', values: '_x10 0x14 stale'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="b",lock="bills"}', values: '_x10 Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf stale'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="c",lock="bills"}', values: '_x25 0x60'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="c",lock="bills"}', values: '_x25 4500x60'}
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="TowerLockJobOverdue",alertstate="firing"}[81m])
        eval_time: 81m
        exp_samples: []
      - expr: count by (lock) (ALERTS{alertname="TowerLockJobOverdue",alertstate="firing"})
        eval_time: 82m
        exp_samples: [{labels: '{lock="bills"}', value: 1}]
  - name: success of an instance whose clock was a year ahead is forgotten
    interval: 1m
    input_series:
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '31536600x19 stale'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="a",lock="bills"}', values: '31540500x19 stale'}
      - {series: 'tower_lock_job_last_success_timestamp_seconds{job="shop",instance="b",lock="bills"}', values: '_x20 0x49 4200x80'}
      - {series: 'tower_lock_job_deadline_timestamp_seconds{job="shop",instance="b",lock="bills"}', values: '_x20 4500x49 8100x80'}
    promql_expr_test:
      - expr: count by (lock) (ALERTS{alertname="TowerLockJobOverdue",alertstate="firing"})
        eval_time: 142m
        exp_samples: [{labels: '{lock="bills"}', value: 1}]
      - expr: job_lock:tower_lock_job_last_success_timestamp_seconds:max + 0
        eval_time: 142m
        exp_samples: [{labels: '{job="shop",lock="bills"}', value: 4200}]
  - name: job that is scaled down to one instance does not warn of missing contention
    interval: 1m
    input_series:
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="bills",outcome="acquired"}', values: '0+60x240'}
      - {series: 'tower_lock_contention_total{job="shop",instance="a",lock="bills"}', values: '0+30x200 6000x39'}
      - {series: 'tower_lock_job_period_seconds{job="shop",instance="a",lock="bills"}', values: '2x240'}
      - {series: 'tower_lock_acquisitions_total{job="shop",instance="a",lock="orders",outcome="acquired"}', values: '0+60x240'}
      - {series: 'tower_lock_contention_total{job="shop",instance="a",lock="orders"}', values: '0+30x200 6000x39'}
    promql_expr_test:
      - expr: count by (lock) (ALERTS{alertname="TowerLockContentionGone",alertstate="firing"})
        eval_time: 238m
        exp_samples: [{labels: '{lock="orders"}', value: 1}]
