# Unit tests of the example alerts, for `promtool test rules`.
rule_files: [../../../examples/deploy/alerts.yaml]
evaluation_interval: 1m

tests:
  - name: each sink raises only its own alerts, once for all instances
    interval: 1m
    input_series:
      - { series: 'toa_outbox_backlog_age_seconds{component="tea"}', values: 90x70 }
      - { series: 'toa_outbox_sink_state{component="tea", sink="fine", state="healthy"}', values: 1x70 }
      - { series: 'toa_outbox_sink_state{component="tea", sink="fine", state="down"}', values: 0x70 }
      - { series: 'toa_outbox_sink_state{component="tea", sink="gone", state="down", instance="a"}', values: 1x70 }
      - { series: 'toa_outbox_sink_state{component="tea", sink="gone", state="down", instance="b"}', values: 1x70 }
      - { series: 'toa_outbox_sink_state{component="tea", sink="slow", state="lagging"}', values: 1x70 }
      - { series: 'toa_outbox_sink_state{component="tea", sink="slow", state="paused"}', values: 0x70 }
      - { series: 'toa_outbox_sink_state{component="tea", sink="held", state="paused"}', values: 1x70 }
      - { series: 'toa_outbox_sink_state{component="tea", sink="flaky", state="degraded"}', values: 1x70 }
      - { series: 'toa_outbox_sink_state{component="tea", sink="picky", state="degraded"}', values: 1x70 }
      - { series: 'toa_outbox_sink_dead_deliveries{component="tea", sink="flaky"}', values: 0x70 }
      - { series: 'toa_outbox_sink_dead_deliveries{component="tea", sink="picky"}', values: 3x70 }
      - { series: 'toa_outbox_sink_backlog_age_seconds{component="tea", sink="fine"}', values: 1x70 }
      - { series: 'toa_outbox_sink_backlog_age_seconds{component="tea", sink="slow"}', values: 90x70 }
      - { series: 'toa_outbox_sink_backlog_age_seconds{component="tea", sink="held"}', values: 90x70 }
    promql_expr_test:
      - expr: count by (alertname, sink) (ALERTS{alertstate="firing"})
        eval_time: 65m
        exp_samples:
          - { labels: '{alertname="ToaOutboxSinkDown", sink="gone"}', value: 1 }
          - { labels: '{alertname="ToaOutboxDeliveryDelayed", sink="slow"}', value: 1 }
          - { labels: '{alertname="ToaOutboxSinkLagging", sink="slow"}', value: 1 }
          - { labels: '{alertname="ToaOutboxSinkPaused", sink="held"}', value: 1 }
          - { labels: '{alertname="ToaOutboxSinkDegraded", sink="flaky"}', value: 1 }
          - { labels: '{alertname="ToaOutboxDeadLetters", sink="picky"}', value: 1 }
    alert_rule_test:
      - { alertname: ToaOutboxSinkDown, eval_time: 4m, exp_alerts: [] }
      - alertname: ToaOutboxDeliveryDelayed
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: critical, component: tea, sink: slow }
            exp_annotations:
              summary: Sink slow is 1m 30s behind tea
              description: 'Check the Failures page of the console, or run: toa-outbox status'

  - name: messages that wait for a consumer raise their own alerts
    interval: 1m
    input_series:
      - { series: 'toa_outbox_backlog_age_seconds{component="tea"}', values: 0x20 }
      - { series: 'toa_outbox_sink_state{component="tea", sink="new", state="degraded"}', values: 1x20 }
      - { series: 'toa_outbox_sink_waiting_messages{component="tea", sink="new"}', values: 3x20 }
      - { series: 'toa_outbox_sink_waiting_age_seconds{component="tea", sink="new"}', values: 600x20 }
      - { series: 'toa_outbox_sink_waiting_messages{component="tea", sink="old"}', values: 3x20 }
      - { series: 'toa_outbox_sink_waiting_age_seconds{component="tea", sink="old"}', values: 700000x20 }
    promql_expr_test:
      - expr: count by (alertname, sink) (ALERTS{alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - { labels: '{alertname="ToaOutboxMessagesUnroutable", sink="new"}', value: 1 }
          - { labels: '{alertname="ToaOutboxMessagesUnroutable", sink="old"}', value: 1 }
          - { labels: '{alertname="ToaOutboxMessagesUnclaimed", sink="old"}', value: 1 }

  - name: one instance of several is gone
    interval: 1m
    input_series:
      - { series: 'toa_outbox_backlog_age_seconds{component="pair", instance="a"}', values: 0x300 }
      - { series: 'toa_outbox_backlog_age_seconds{component="pair", instance="b"}', values: 0x60 stale }
      - { series: 'toa_outbox_backlog_age_seconds{component="single", instance="c"}', values: 0x60 stale }
      # A rolling deploy replaces d with e.
      - { series: 'toa_outbox_backlog_age_seconds{component="deployed", instance="d"}', values: 0x60 stale }
      - { series: 'toa_outbox_backlog_age_seconds{component="deployed", instance="e"}', values: _x58 0x242 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 60m, exp_samples: [] }
      - &gone
        expr: count by (alertname, component) (ALERTS{alertstate="firing"})
        eval_time: 75m
        exp_samples:
          - { labels: '{alertname="ToaOutboxInstanceMissing", component="pair"}', value: 1 }
          - { labels: '{alertname="ToaOutboxOutboxUnattended", component="single"}', value: 1 }
      - { <<: *gone, eval_time: 5h }

  - name: missing metrics raise an alert
    interval: 1m
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="ToaOutboxMetricsAbsent"}', value: 1 }
