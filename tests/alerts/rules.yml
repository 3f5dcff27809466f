# Unit tests of the alert rules. Run them with `promtool test rules tests/alerts/rules.yml`, or `just lint`.
# Samples are a minute apart. `1+2x3` is 1 3 5 7, `1x3` is four times 1, and `_x3` is three missing samples.
# A test in tests/behaviour/docs/runbook.rs expects two lines for each alert: one in which it fires, and one with `exp_alerts: []`.
rule_files: [../../examples/alerts.yml]
evaluation_interval: 1m
tests:

  # IdempotencyLeaseLost
  - name: lost leases on two instances raise one alert, which clears
    interval: 1m
    input_series:
      - series: idempotency_lost_leases_total{job="shop", instance="a"}
        values: 0x9 1x99
      - series: idempotency_lost_leases_total{job="shop", instance="b"}
        values: 0x9 1x99
    alert_rule_test:
      - { alertname: IdempotencyLeaseLost, eval_time: 9m, exp_alerts: [] }
      - { alertname: IdempotencyLeaseLost, eval_time: 10m, exp_alerts: &critical [
          { exp_labels: { job: shop, severity: critical } }] }
      - { alertname: IdempotencyLeaseLost, eval_time: 18m, exp_alerts: *critical }
      - { alertname: IdempotencyLeaseLost, eval_time: 21m, exp_alerts: [] }
  - name: a lost lease before the first scrape counts, even if the instance then exits
    interval: 1m
    input_series:
      - series: idempotency_lost_leases_total{job="shop", instance="a"}
        values: _x10 1 stale
    alert_rule_test:
      - { alertname: IdempotencyLeaseLost, eval_time: 10m, exp_alerts: *critical }
      - { alertname: IdempotencyLeaseLost, eval_time: 19m, exp_alerts: *critical }
      - { alertname: IdempotencyLeaseLost, eval_time: 21m, exp_alerts: [] }
  - name: a lost lease after a restart counts
    interval: 1m
    input_series:
      - series: idempotency_lost_leases_total{job="shop", instance="a"}
        values: 5x99 0 1x9
    alert_rule_test:
      - { alertname: IdempotencyLeaseLost, eval_time: 100m, exp_alerts: [] }
      - { alertname: IdempotencyLeaseLost, eval_time: 102m, exp_alerts: *critical }
  - name: a lost lease counts if the instance returns with it after a long time
    interval: 1m
    input_series:
      - series: idempotency_lost_leases_total{job="shop", instance="a"}
        values: 5x9 stale _x109 1x9
    alert_rule_test:
      - { alertname: IdempotencyLeaseLost, eval_time: 119m, exp_alerts: [] }
      - { alertname: IdempotencyLeaseLost, eval_time: 121m, exp_alerts: *critical }
  - name: an old lost lease does not count again after a gap in the scrapes, or a restart
    interval: 1m
    input_series:
      - series: idempotency_lost_leases_total{job="shop", instance="a"}
        values: 0 3x9 stale _x108 3x9 0x9
    alert_rule_test:
      - { alertname: IdempotencyLeaseLost, eval_time: 120m, exp_alerts: [] }
      - { alertname: IdempotencyLeaseLost, eval_time: 125m, exp_alerts: [] }
      - { alertname: IdempotencyLeaseLost, eval_time: 131m, exp_alerts: [] }

  # IdempotencyUnprotected
  - name: unprotected runs on two instances raise one alert, which clears
    interval: 1m
    input_series:
      - series: idempotency_requests_total{job="shop", instance="a", outcome="unprotected"}
        values: 0x9 1x99
      - series: idempotency_requests_total{job="shop", instance="b", outcome="unprotected"}
        values: 0x9 1x99
    alert_rule_test:
      - { alertname: IdempotencyUnprotected, eval_time: 9m, exp_alerts: [] }
      - { alertname: IdempotencyUnprotected, eval_time: 10m, exp_alerts: *critical }
      - { alertname: IdempotencyUnprotected, eval_time: 13m, exp_alerts: *critical }
      - { alertname: IdempotencyUnprotected, eval_time: 16m, exp_alerts: [] }
  - name: an unprotected run before the first scrape counts, even if the instance then exits
    interval: 1m
    input_series:
      - series: idempotency_requests_total{job="shop", instance="a", outcome="unprotected"}
        values: _x10 1 stale
    alert_rule_test:
      - { alertname: IdempotencyUnprotected, eval_time: 10m, exp_alerts: *critical }
      - { alertname: IdempotencyUnprotected, eval_time: 14m, exp_alerts: *critical }
      - { alertname: IdempotencyUnprotected, eval_time: 16m, exp_alerts: [] }
  - name: an unprotected run after a restart counts
    interval: 1m
    input_series:
      - series: idempotency_requests_total{job="shop", instance="a", outcome="unprotected"}
        values: 5x99 0 1x9
    alert_rule_test:
      - { alertname: IdempotencyUnprotected, eval_time: 100m, exp_alerts: [] }
      - { alertname: IdempotencyUnprotected, eval_time: 102m, exp_alerts: *critical }
  - name: an unprotected run counts if the instance returns with it after a long time
    interval: 1m
    input_series:
      - series: idempotency_requests_total{job="shop", instance="a", outcome="unprotected"}
        values: 5x9 stale _x109 1x9
    alert_rule_test:
      - { alertname: IdempotencyUnprotected, eval_time: 119m, exp_alerts: [] }
      - { alertname: IdempotencyUnprotected, eval_time: 121m, exp_alerts: *critical }
  - name: an old unprotected run does not count again after a gap in the scrapes, or a restart
    interval: 1m
    input_series:
      - series: idempotency_requests_total{job="shop", instance="a", outcome="unprotected"}
        values: 0 3x9 stale _x108 3x9 0x9
    alert_rule_test:
      - { alertname: IdempotencyUnprotected, eval_time: 120m, exp_alerts: [] }
      - { alertname: IdempotencyUnprotected, eval_time: 125m, exp_alerts: [] }
      - { alertname: IdempotencyUnprotected, eval_time: 131m, exp_alerts: [] }

  # IdempotencyServerErrorsStored
  - name: stored 5xxs on two instances raise one alert, which clears
    interval: 1m
    input_series:
      - series: idempotency_requests_total{job="shop", instance="a", outcome="server-error-stored"}
        values: 0x9 1x99
      - series: idempotency_requests_total{job="shop", instance="b", outcome="server-error-stored"}
        values: 0x9 1x99
    alert_rule_test:
      - { alertname: IdempotencyServerErrorsStored, eval_time: 9m, exp_alerts: [] }
      - { alertname: IdempotencyServerErrorsStored, eval_time: 10m, exp_alerts: &warning [
          { exp_labels: { job: shop, severity: warning } }] }
      - { alertname: IdempotencyServerErrorsStored, eval_time: 68m, exp_alerts: *warning }
      - { alertname: IdempotencyServerErrorsStored, eval_time: 71m, exp_alerts: [] }
  - name: a stored 408, which has the outcome of a 5xx, fires although other requests complete
    interval: 1m
    input_series:
      - series: idempotency_requests_total{job="shop", instance="a", outcome="completed"}
        values: 0+100x20
      - series: idempotency_requests_total{job="shop", instance="a", outcome="server-error-stored"}
        values: 0x9 1x10
    alert_rule_test:
      - { alertname: IdempotencyServerErrorsStored, eval_time: 9m, exp_alerts: [] }
      - { alertname: IdempotencyServerErrorsStored, eval_time: 10m, exp_alerts: *warning }
  - name: a stored 5xx before the first scrape counts, even if the instance then exits
    interval: 1m
    input_series:
      - series: idempotency_requests_total{job="shop", instance="a", outcome="server-error-stored"}
        values: _x10 1 stale
    alert_rule_test:
      - { alertname: IdempotencyServerErrorsStored, eval_time: 10m, exp_alerts: *warning }
      - { alertname: IdempotencyServerErrorsStored, eval_time: 69m, exp_alerts: *warning }
      - { alertname: IdempotencyServerErrorsStored, eval_time: 71m, exp_alerts: [] }
  - name: a stored 5xx after a restart counts
    interval: 1m
    input_series:
      - series: idempotency_requests_total{job="shop", instance="a", outcome="server-error-stored"}
        values: 5x99 0 1x9
    alert_rule_test:
      - { alertname: IdempotencyServerErrorsStored, eval_time: 100m, exp_alerts: [] }
      - { alertname: IdempotencyServerErrorsStored, eval_time: 102m, exp_alerts: *warning }
  - name: a stored 5xx counts if the instance returns with it after a long time
    interval: 1m
    input_series:
      - series: idempotency_requests_total{job="shop", instance="a", outcome="server-error-stored"}
        values: 5x9 stale _x109 1x9
    alert_rule_test:
      - { alertname: IdempotencyServerErrorsStored, eval_time: 119m, exp_alerts: [] }
      - { alertname: IdempotencyServerErrorsStored, eval_time: 121m, exp_alerts: *warning }
  - name: an old stored 5xx does not count again after a gap in the scrapes, or a restart
    interval: 1m
    input_series:
      - series: idempotency_requests_total{job="shop", instance="a", outcome="server-error-stored"}
        values: 0 3x9 stale _x108 3x9 0x9
    alert_rule_test:
      - { alertname: IdempotencyServerErrorsStored, eval_time: 120m, exp_alerts: [] }
      - { alertname: IdempotencyServerErrorsStored, eval_time: 125m, exp_alerts: [] }
      - { alertname: IdempotencyServerErrorsStored, eval_time: 131m, exp_alerts: [] }

  # IdempotencyResponsesNotStored
  - name: pending writes name their instance, and a failed scrape does not resolve the alert
    interval: 1m
    input_series:
      - series: idempotency_pending_writes{job="shop", instance="a"}
        values: 0x4 2x4 stale 2x4 0x20
      - series: idempotency_pending_writes{job="shop", instance="b"}
        values: 0x40
    alert_rule_test:
      - { alertname: IdempotencyResponsesNotStored, eval_time: 6m, exp_alerts: [] }
      - { alertname: IdempotencyResponsesNotStored, eval_time: 7m, exp_alerts: &of_a [
          { exp_labels: { job: shop, instance: a, severity: critical } }] }
      - { alertname: IdempotencyResponsesNotStored, eval_time: 10m, exp_alerts: *of_a }
      - { alertname: IdempotencyResponsesNotStored, eval_time: 11m, exp_alerts: *of_a }
      - { alertname: IdempotencyResponsesNotStored, eval_time: 12m, exp_alerts: *of_a }
      - { alertname: IdempotencyResponsesNotStored, eval_time: 22m, exp_alerts: [] }
  - name: briefly pending writes are normal
    interval: 1m
    input_series:
      - series: idempotency_pending_writes{job="shop", instance="a"}
        values: 0 3 3 0x9
      - series: idempotency_pending_writes{job="shop", instance="b"}
        values: 0 0 0 1 stale
    promql_expr_test: &never_fires
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[3h])', eval_time: 3h, exp_samples: [] }

  # IdempotencyWorkHalfDone
  - name: old work stays one alert during a recovery and a deployment
    interval: 1m
    input_series:
      - series: idempotency_half_done_oldest_seconds{job="shop", instance="a"}
        values: 0+60x19 0 0 1320+60x7 stale
      - series: idempotency_half_done_oldest_seconds{job="shop", instance="b"}
        values: _x33 1980+60x6 0x20
    alert_rule_test:
      - { alertname: IdempotencyWorkHalfDone, eval_time: 15m, exp_alerts: [] }
      - { alertname: IdempotencyWorkHalfDone, eval_time: 16m, exp_alerts: *critical }
      - { alertname: IdempotencyWorkHalfDone, eval_time: 20m, exp_alerts: *critical }
      - { alertname: IdempotencyWorkHalfDone, eval_time: 21m, exp_alerts: *critical }
      - { alertname: IdempotencyWorkHalfDone, eval_time: 31m, exp_alerts: *critical }
      - { alertname: IdempotencyWorkHalfDone, eval_time: 33m, exp_alerts: *critical }
      - { alertname: IdempotencyWorkHalfDone, eval_time: 46m, exp_alerts: [] }
  - name: each namespace has its own alert
    interval: 1m
    input_series:
      - series: idempotency_half_done_oldest_seconds{job="shop", instance="a", namespace="production"}
        values: 1000x9
      - series: idempotency_half_done_oldest_seconds{job="shop", instance="a", namespace="staging"}
        values: 0x9
    alert_rule_test:
      - { alertname: IdempotencyWorkHalfDone, eval_time: 5m, exp_alerts: &in_production [
          { exp_labels: { job: shop, namespace: production, severity: critical } }] }

  # IdempotencyWorkStuck
  - name: a stuck key stays one alert while the gauge drops, and during a deployment
    interval: 1m
    input_series:
      - series: idempotency_half_done_stuck_records{job="shop", instance="a"}
        values: 0x4 1x4 0 0 1x7 stale
      - series: idempotency_half_done_stuck_records{job="shop", instance="b"}
        values: _x22 0 1x6 0x20
    alert_rule_test:
      - { alertname: IdempotencyWorkStuck, eval_time: 4m, exp_alerts: [] }
      - { alertname: IdempotencyWorkStuck, eval_time: 5m, exp_alerts: *critical }
      - { alertname: IdempotencyWorkStuck, eval_time: 10m, exp_alerts: *critical }
      - { alertname: IdempotencyWorkStuck, eval_time: 11m, exp_alerts: *critical }
      - { alertname: IdempotencyWorkStuck, eval_time: 21m, exp_alerts: *critical }
      - { alertname: IdempotencyWorkStuck, eval_time: 22m, exp_alerts: *critical }
      - { alertname: IdempotencyWorkStuck, eval_time: 23m, exp_alerts: *critical }
      - { alertname: IdempotencyWorkStuck, eval_time: 36m, exp_alerts: [] }

  # IdempotencyKeysBlocked
  - name: a blocked key stays one alert while the gauge drops, and during a deployment
    interval: 1m
    input_series:
      - series: idempotency_blocked_records{job="shop", instance="a"}
        values: 0x4 1x4 0 0 1x7 stale
      - series: idempotency_blocked_records{job="shop", instance="b"}
        values: _x22 0 1x6 0x20
    alert_rule_test:
      - { alertname: IdempotencyKeysBlocked, eval_time: 4m, exp_alerts: [] }
      - { alertname: IdempotencyKeysBlocked, eval_time: 5m, exp_alerts: *warning }
      - { alertname: IdempotencyKeysBlocked, eval_time: 10m, exp_alerts: *warning }
      - { alertname: IdempotencyKeysBlocked, eval_time: 11m, exp_alerts: *warning }
      - { alertname: IdempotencyKeysBlocked, eval_time: 21m, exp_alerts: *warning }
      - { alertname: IdempotencyKeysBlocked, eval_time: 22m, exp_alerts: *warning }
      - { alertname: IdempotencyKeysBlocked, eval_time: 23m, exp_alerts: *warning }
      - { alertname: IdempotencyKeysBlocked, eval_time: 36m, exp_alerts: [] }

  # IdempotencyStoreFails
  - name: failing claims on two instances raise one alert, which clears
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="claim"}
        values: 0+90x60
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="claim", error_type="timeout"}
        values: _x10 10+10x19 200x30
      - series: idempotency_store_duration_seconds_count{job="shop", instance="b", operation="claim"}
        values: 0+90x60
      - series: idempotency_store_duration_seconds_count{job="shop", instance="b", operation="claim", error_type="timeout"}
        values: _x10 10+10x19 200x30
    alert_rule_test:
      - { alertname: IdempotencyStoreFails, eval_time: 14m, exp_alerts: [] }
      - { alertname: IdempotencyStoreFails, eval_time: 16m, exp_alerts: *critical }
      - { alertname: IdempotencyStoreFails, eval_time: 30m, exp_alerts: *critical }
      - { alertname: IdempotencyStoreFails, eval_time: 42m, exp_alerts: [] }
  - name: a busy healthy store does not hide failing claims
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="claim"}
        values: 0+90x30
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="claim", error_type="timeout"}
        values: 0+10x30
      - series: idempotency_store_duration_seconds_count{job="shop", instance="b", operation="claim"}
        values: 0+9000x30
    alert_rule_test:
      - { alertname: IdempotencyStoreFails, eval_time: 10m, exp_alerts: *critical }
  - name: a busy healthy store does not hide a store whose rare claims all fail
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="claim", error_type="timeout"}
        values: 1x4 2x4 3x4 4x4 5x4 6x4
      - series: idempotency_store_duration_seconds_count{job="shop", instance="b", operation="claim"}
        values: 0+9000x30
    alert_rule_test:
      - { alertname: IdempotencyStoreFails, eval_time: 12m, exp_alerts: *critical }
      - { alertname: IdempotencyStoreFails, eval_time: 20m, exp_alerts: *critical }
  - name: claims that fail before the first scrape of each new instance count
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="claim", error_type="timeout"}
        values: _x1 9 stale
      - series: idempotency_store_duration_seconds_count{job="shop", instance="b", operation="claim", error_type="timeout"}
        values: _x4 9 stale
      - series: idempotency_store_duration_seconds_count{job="shop", instance="c", operation="claim", error_type="timeout"}
        values: _x7 9 stale
    alert_rule_test:
      - { alertname: IdempotencyStoreFails, eval_time: 8m, exp_alerts: *critical }
  - name: a pause in the traffic does not resolve the alert for failing claims
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="claim", error_type="timeout"}
        values: 0+9x10 90x6 99+9x9
    alert_rule_test:
      - { alertname: IdempotencyStoreFails, eval_time: 10m, exp_alerts: *critical }
      - { alertname: IdempotencyStoreFails, eval_time: 16m, exp_alerts: *critical }
      - { alertname: IdempotencyStoreFails, eval_time: 18m, exp_alerts: *critical }
      - { alertname: IdempotencyStoreFails, eval_time: 21m, exp_alerts: *critical }
  - name: under 1 % of failed claims are tolerated
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="claim"}
        values: 0+1000x60
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="claim", error_type="timeout"}
        values: 0+5x60
    promql_expr_test: *never_fires
  - name: single failed claims on quiet instances are tolerated
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="claim"}
        values: 0+10x30
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="claim", error_type="timeout"}
        values: _x10 1x20
      - series: idempotency_store_duration_seconds_count{job="shop", instance="b", operation="claim"}
        values: 0+10x30
      - series: idempotency_store_duration_seconds_count{job="shop", instance="b", operation="claim", error_type="timeout"}
        values: _x13 1x17
      - series: idempotency_store_duration_seconds_count{job="shop", instance="c", operation="claim"}
        values: 0+100x30
    promql_expr_test: *never_fires
  - name: old failed claims do not count again after a gap in the scrapes
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="claim"}
        values: 0+1x9 stale _x99 10+1x30
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="claim", error_type="timeout"}
        values: 50x9 stale _x99 50x30
    promql_expr_test: *never_fires

  # IdempotencyStoreSlow
  - name: slow claims raise an alert, which clears
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_bucket{job="shop", instance="a", operation="claim", le="0.5"}
        values: 0x30 100+100x29
      - series: idempotency_store_duration_seconds_bucket{job="shop", instance="a", operation="claim", le="5"}
        values: 0+100x60
      - series: idempotency_store_duration_seconds_bucket{job="shop", instance="a", operation="claim", le="+Inf"}
        values: 0+100x60
    alert_rule_test:
      - { alertname: IdempotencyStoreSlow, eval_time: 9m, exp_alerts: [] }
      - { alertname: IdempotencyStoreSlow, eval_time: 12m, exp_alerts: *warning }
      - { alertname: IdempotencyStoreSlow, eval_time: 30m, exp_alerts: *warning }
      - { alertname: IdempotencyStoreSlow, eval_time: 45m, exp_alerts: [] }
  - name: a busy fast store does not hide a slow one
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_bucket{job="shop", instance="a", operation="claim", le="0.5"}
        values: 0x30
      - series: idempotency_store_duration_seconds_bucket{job="shop", instance="a", operation="claim", le="5"}
        values: 0+10x30
      - series: idempotency_store_duration_seconds_bucket{job="shop", instance="a", operation="claim", le="+Inf"}
        values: 0+10x30
      - series: idempotency_store_duration_seconds_bucket{job="shop", instance="b", operation="claim", le="0.5"}
        values: 0+9000x30
      - series: idempotency_store_duration_seconds_bucket{job="shop", instance="b", operation="claim", le="5"}
        values: 0+9000x30
      - series: idempotency_store_duration_seconds_bucket{job="shop", instance="b", operation="claim", le="+Inf"}
        values: 0+9000x30
    alert_rule_test:
      - { alertname: IdempotencyStoreSlow, eval_time: 15m, exp_alerts: *warning }
  - name: fast claims and idle instances are not slow
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_bucket{job="shop", instance="a", operation="claim", le="0.5"}
        values: 0+1000x30
      - series: idempotency_store_duration_seconds_bucket{job="shop", instance="a", operation="claim", le="5"}
        values: 0+1001x30
      - series: idempotency_store_duration_seconds_bucket{job="shop", instance="a", operation="claim", le="+Inf"}
        values: 0+1001x30
      - series: idempotency_store_duration_seconds_bucket{job="shop", instance="b", operation="claim", le="0.5"}
        values: 5x30
      - series: idempotency_store_duration_seconds_bucket{job="shop", instance="b", operation="claim", le="5"}
        values: 5x30
      - series: idempotency_store_duration_seconds_bucket{job="shop", instance="b", operation="claim", le="+Inf"}
        values: 5x30
      - series: idempotency_store_duration_seconds{job="shop", instance="c", operation="claim", quantile="0.99"}
        values: 0.1x30
      - series: idempotency_store_duration_seconds{job="shop", instance="d", operation="claim", quantile="0.99"}
        values: 0x30
    promql_expr_test: *never_fires
  - name: slow completions in a summary stay one alert during a deployment
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds{job="shop", instance="a", operation="complete", quantile="0.99"}
        values: 3x19 stale
      - series: idempotency_store_duration_seconds{job="shop", instance="b", operation="complete", quantile="0.99"}
        values: _x22 3x20
    alert_rule_test:
      - { alertname: IdempotencyStoreSlow, eval_time: 11m, exp_alerts: *warning }
      - { alertname: IdempotencyStoreSlow, eval_time: 22m, exp_alerts: *warning }
      - { alertname: IdempotencyStoreSlow, eval_time: 26m, exp_alerts: *warning }
      - { alertname: IdempotencyStoreSlow, eval_time: 28m, exp_alerts: *warning }
      - { alertname: IdempotencyStoreSlow, eval_time: 30m, exp_alerts: *warning }
      - { alertname: IdempotencyStoreSlow, eval_time: 32m, exp_alerts: *warning }
  - name: a summary that is 0 between rare slow claims raises an alert
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds{job="shop", instance="a", operation="claim", quantile="0.99"}
        values: 3 0 0 0 3 0 0 0 3 0 0 0 3 0 0 0 3 0 0 0 3 0 0 0 3 0 0 0 3 0 0 0
    alert_rule_test:
      - { alertname: IdempotencyStoreSlow, eval_time: 13m, exp_alerts: *warning }
      - { alertname: IdempotencyStoreSlow, eval_time: 14m, exp_alerts: *warning }
      - { alertname: IdempotencyStoreSlow, eval_time: 15m, exp_alerts: *warning }
      - { alertname: IdempotencyStoreSlow, eval_time: 16m, exp_alerts: *warning }
  - name: a summary of many timeouts raises an alert
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds{job="shop", instance="a", operation="claim", error_type="timeout", quantile="0.99"}
        values: 5x30
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="claim", error_type="timeout"}
        values: 0+10x30
      - series: idempotency_store_duration_seconds{job="shop", instance="a", operation="claim", quantile="0.99"}
        values: 0.1x30
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="claim"}
        values: 0+90x30
    alert_rule_test:
      - { alertname: IdempotencyStoreSlow, eval_time: 15m, exp_alerts: *warning }
  - name: a summary of rare timeouts is tolerated
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds{job="shop", instance="a", operation="claim", error_type="timeout", quantile="0.99"}
        values: 5x30
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="claim", error_type="timeout"}
        values: 0+1x30
      - series: idempotency_store_duration_seconds{job="shop", instance="a", operation="claim", quantile="0.99"}
        values: 0.1x30
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="claim"}
        values: 0+9000x30
    promql_expr_test: *never_fires
  - name: single slow claims on several instances are tolerated
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds{job="shop", instance="a", operation="claim", quantile="0.99"}
        values: 0x1 3 0x20
      - series: idempotency_store_duration_seconds{job="shop", instance="b", operation="claim", quantile="0.99"}
        values: 0x5 3 0x20
      - series: idempotency_store_duration_seconds{job="shop", instance="c", operation="claim", quantile="0.99"}
        values: 0x9 3 0x20
    promql_expr_test: *never_fires

  # IdempotencyRunsInterrupted
  - name: interrupted runs add up across instances, and raise one alert with their takeovers
    interval: 1m
    input_series:
      - series: idempotency_requests_total{job="shop", instance="a", outcome="abandoned"}
        values: 0x19 6x30
      - series: idempotency_requests_total{job="shop", instance="b", outcome="abandoned"}
        values: 0x19 6x30
      - series: idempotency_takeovers_total{job="shop", instance="a"}
        values: 0x21 12x28
    alert_rule_test:
      - { alertname: IdempotencyRunsInterrupted, eval_time: 19m, exp_alerts: [] }
      - { alertname: IdempotencyRunsInterrupted, eval_time: 20m, exp_alerts: *warning }
      - { alertname: IdempotencyRunsInterrupted, eval_time: 25m, exp_alerts: *warning }
      - { alertname: IdempotencyRunsInterrupted, eval_time: 44m, exp_alerts: [] }
  - name: runs that are interrupted before the first scrape count
    interval: 1m
    input_series:
      - series: idempotency_requests_total{job="shop", instance="a", outcome="abandoned"}
        values: _x20 8 12x9
    alert_rule_test:
      - { alertname: IdempotencyRunsInterrupted, eval_time: 20m, exp_alerts: [] }
      - { alertname: IdempotencyRunsInterrupted, eval_time: 21m, exp_alerts: *warning }
      - { alertname: IdempotencyRunsInterrupted, eval_time: 25m, exp_alerts: *warning }
  - name: takeovers before the first scrape count
    interval: 1m
    input_series:
      - series: idempotency_takeovers_total{job="shop", instance="a"}
        values: _x20 12x9
    alert_rule_test:
      - { alertname: IdempotencyRunsInterrupted, eval_time: 20m, exp_alerts: *warning }
      - { alertname: IdempotencyRunsInterrupted, eval_time: 25m, exp_alerts: *warning }
  - name: a few interrupted runs are tolerated
    interval: 1m
    input_series:
      - series: idempotency_requests_total{job="shop", instance="a", outcome="abandoned"}
        values: 0x19 9x30
      - series: idempotency_takeovers_total{job="shop", instance="a"}
        values: 0x19 9x30
    promql_expr_test: *never_fires
  - name: old interrupted runs do not count again after a gap in the scrapes
    interval: 1m
    input_series:
      - series: idempotency_requests_total{job="shop", instance="a", outcome="abandoned"}
        values: 0 50x9 stale _x108 50x9
      - series: idempotency_takeovers_total{job="shop", instance="a"}
        values: 0 50x9 stale _x108 50x9
    alert_rule_test:
      - { alertname: IdempotencyRunsInterrupted, eval_time: 120m, exp_alerts: [] }
      - { alertname: IdempotencyRunsInterrupted, eval_time: 125m, exp_alerts: [] }

  # IdempotencyPurgeFails
  - name: failing purges on two instances raise one alert, which clears
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="purge", error_type="timeout"}
        values: 1+1x89 90x60
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="purge"}
        values: _x90 1+1x60
      - series: idempotency_store_duration_seconds_count{job="shop", instance="b", operation="purge", error_type="timeout"}
        values: 1+1x89 90x60
      - series: idempotency_store_duration_seconds_count{job="shop", instance="b", operation="purge"}
        values: _x90 1+1x60
    alert_rule_test:
      - { alertname: IdempotencyPurgeFails, eval_time: 9m, exp_alerts: [] }
      - { alertname: IdempotencyPurgeFails, eval_time: 12m, exp_alerts: *warning }
      - { alertname: IdempotencyPurgeFails, eval_time: 89m, exp_alerts: *warning }
      - { alertname: IdempotencyPurgeFails, eval_time: 120m, exp_alerts: [] }
  - name: a healthy instance does not hide failing purges
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="purge", error_type="timeout"}
        values: 1+1x30
      - series: idempotency_store_duration_seconds_count{job="shop", instance="b", operation="purge"}
        values: 1+1x30
    alert_rule_test:
      - { alertname: IdempotencyPurgeFails, eval_time: 15m, exp_alerts: *warning }
  - name: a healthy store in the same process does not hide purges that time out
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="purge", error_type="timeout"}
        values: 1x5 2x5 3x5 4x5 5x5 6x5 7x5 8x5 9x5 10x5 11x5 12x5 13x5 14x5 15x5
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="purge"}
        values: 1+1x89
    alert_rule_test:
      - { alertname: IdempotencyPurgeFails, eval_time: 75m, exp_alerts: *warning }
  - name: failing purges beside a healthy store stay one alert during a deployment
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="purge", error_type="timeout"}
        values: 1+1x89 stale
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="purge"}
        values: 1+1x89 stale
      - series: idempotency_store_duration_seconds_count{job="shop", instance="b", operation="purge", error_type="timeout"}
        values: _x93 1+1x30
      - series: idempotency_store_duration_seconds_count{job="shop", instance="b", operation="purge"}
        values: _x93 1+1x30
    alert_rule_test:
      - { alertname: IdempotencyPurgeFails, eval_time: 89m, exp_alerts: *warning }
      - { alertname: IdempotencyPurgeFails, eval_time: 95m, exp_alerts: *warning }
      - { alertname: IdempotencyPurgeFails, eval_time: 100m, exp_alerts: *warning }
      - { alertname: IdempotencyPurgeFails, eval_time: 105m, exp_alerts: *warning }
      - { alertname: IdempotencyPurgeFails, eval_time: 110m, exp_alerts: *warning }
  - name: occasional failed purges are tolerated
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="purge", error_type="timeout"}
        values: 1x19 2x19 3x19 4x19 5x19 6x19 7x19 8x19 9x19
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="purge"}
        values: 1+1x180
      - series: idempotency_store_duration_seconds_count{job="shop", instance="b", operation="purge", error_type="timeout"}
        values: _x4 1x19 2x19 3x19 4x19 5x19 6x19 7x19 8x19 9x19
      - series: idempotency_store_duration_seconds_count{job="shop", instance="b", operation="purge"}
        values: 1+1x180
    promql_expr_test: *never_fires
  - name: a short outage of purges is tolerated
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="purge", error_type="timeout"}
        values: _x20 4+4x4 20x155
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="purge"}
        values: 1+1x19 20x4 21+1x155
    promql_expr_test: *never_fires
  - name: the first successful purge of an instance counts
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="purge", error_type="timeout"}
        values: 1 2x59
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="purge"}
        values: _x2 1x58
    promql_expr_test: *never_fires
  - name: an instance that exits after a failed purge raises no alert
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="purge", error_type="timeout"}
        values: _x10 1 stale
      - series: idempotency_store_duration_seconds_count{job="shop", instance="b", operation="purge"}
        values: 1+1x180
    promql_expr_test: *never_fires
  - name: the first failed purge of an instance counts
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="purge", error_type="timeout"}
        values: _x10 1x60
    alert_rule_test:
      - { alertname: IdempotencyPurgeFails, eval_time: 21m, exp_alerts: *warning }
  - name: hourly purges that keep failing stay one alert, despite their jitter
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="purge", error_type="timeout"}
        values: 0x74 1x74 2x74
    alert_rule_test:
      - { alertname: IdempotencyPurgeFails, eval_time: 90m, exp_alerts: *warning }
      - { alertname: IdempotencyPurgeFails, eval_time: 140m, exp_alerts: *warning }
      - { alertname: IdempotencyPurgeFails, eval_time: 149m, exp_alerts: *warning }
      - { alertname: IdempotencyPurgeFails, eval_time: 155m, exp_alerts: *warning }
  - name: an idle layer has time to repeat a failed purge
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="purge"}
        values: 1x80 2x99
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="purge", error_type="timeout"}
        values: _x80 1x100
    promql_expr_test: *never_fires
  - name: old failed purges do not count again after a gap in the scrapes
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="purge", error_type="timeout"}
        values: 9x9 stale _x109 9x40
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="purge"}
        values: 1+1x9 stale _x109 10x40
    promql_expr_test: *never_fires

  # IdempotencyListingFails
  - name: failing listings on two instances raise one alert, which clears
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="list", error_type="timeout"}
        values: 1+1x89 90x60
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="list"}
        values: _x90 1+1x60
      - series: idempotency_store_duration_seconds_count{job="shop", instance="b", operation="list", error_type="timeout"}
        values: 1+1x89 90x60
      - series: idempotency_store_duration_seconds_count{job="shop", instance="b", operation="list"}
        values: _x90 1+1x60
    alert_rule_test:
      - { alertname: IdempotencyListingFails, eval_time: 9m, exp_alerts: [] }
      - { alertname: IdempotencyListingFails, eval_time: 12m, exp_alerts: *critical }
      - { alertname: IdempotencyListingFails, eval_time: 89m, exp_alerts: *critical }
      - { alertname: IdempotencyListingFails, eval_time: 105m, exp_alerts: [] }
  - name: a healthy instance does not hide failing listings
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="list", error_type="timeout"}
        values: 1+1x30
      - series: idempotency_store_duration_seconds_count{job="shop", instance="b", operation="list"}
        values: 1+1x30
    alert_rule_test:
      - { alertname: IdempotencyListingFails, eval_time: 15m, exp_alerts: *critical }
  - name: a healthy store in the same process does not hide listings that time out
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="list", error_type="timeout"}
        values: 1x1 2x1 3x1 4x1 5x1 6x1 7x1 8x1 9x1 10x1 11x1 12x1 13x1 14x1 15x1
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="list"}
        values: 1+1x89
    alert_rule_test:
      - { alertname: IdempotencyListingFails, eval_time: 25m, exp_alerts: *critical }
  - name: failing listings beside a healthy store stay one alert during a deployment
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="list", error_type="timeout"}
        values: 1+1x89 stale
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="list"}
        values: 1+1x89 stale
      - series: idempotency_store_duration_seconds_count{job="shop", instance="b", operation="list", error_type="timeout"}
        values: _x93 1+1x30
      - series: idempotency_store_duration_seconds_count{job="shop", instance="b", operation="list"}
        values: _x93 1+1x30
    alert_rule_test:
      - { alertname: IdempotencyListingFails, eval_time: 89m, exp_alerts: *critical }
      - { alertname: IdempotencyListingFails, eval_time: 95m, exp_alerts: *critical }
      - { alertname: IdempotencyListingFails, eval_time: 100m, exp_alerts: *critical }
      - { alertname: IdempotencyListingFails, eval_time: 105m, exp_alerts: *critical }
      - { alertname: IdempotencyListingFails, eval_time: 110m, exp_alerts: *critical }
  - name: occasional failed listings are tolerated
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="list", error_type="timeout"}
        values: 1x19 2x19 3x19 4x19 5x19 6x19 7x19 8x19 9x19
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="list"}
        values: 1+1x180
      - series: idempotency_store_duration_seconds_count{job="shop", instance="b", operation="list", error_type="timeout"}
        values: _x4 1x19 2x19 3x19 4x19 5x19 6x19 7x19 8x19 9x19
      - series: idempotency_store_duration_seconds_count{job="shop", instance="b", operation="list"}
        values: 1+1x180
    promql_expr_test: *never_fires
  - name: a short outage of listings is tolerated
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="list", error_type="timeout"}
        values: _x20 4+4x4 20x155
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="list"}
        values: 1+1x19 20x4 21+1x155
    promql_expr_test: *never_fires
  - name: the first successful listing of an instance counts
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="list", error_type="timeout"}
        values: 1 2x59
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="list"}
        values: _x2 1x58
    promql_expr_test: *never_fires
  - name: an instance that exits after a failed listing raises no alert
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="list", error_type="timeout"}
        values: _x10 1 stale
      - series: idempotency_store_duration_seconds_count{job="shop", instance="b", operation="list"}
        values: 1+1x180
    promql_expr_test: *never_fires
  - name: old failed listings do not count again after a gap in the scrapes
    interval: 1m
    input_series:
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="list", error_type="timeout"}
        values: 9x9 stale _x109 9x40
      - series: idempotency_store_duration_seconds_count{job="shop", instance="a", operation="list"}
        values: 1+1x9 stale _x109 10x40
    promql_expr_test: *never_fires
