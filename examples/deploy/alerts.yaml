# Prometheus alerting rules. Add this file to `rule_files` and scrape /metrics on every instance.
# All instances report the same backlog gauges, so the rules aggregate them with `max`.
groups:
  - name: toa-outbox
    rules:
      - alert: ToaOutboxDeliveryDelayed
        expr: max by (component) (toa_outbox_oldest_unpublished_seconds) > 60
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: 'Events of {{ $labels.component }} are delayed by {{ $value | humanizeDuration }}'
          description: 'Check the Failures page of the console, or run: toa-outbox status'

      - alert: ToaOutboxMetricsAbsent
        expr: absent(toa_outbox_oldest_unpublished_seconds)
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: 'No toa-outbox instance is reporting metrics'
          description: 'Check that an instance is running and that Prometheus can scrape it.'

      - alert: ToaOutboxCollectionFailed
        expr: max(toa_outbox_failed_collections) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: '{{ $value }} outbox collections cannot be relayed'
          description: 'Their events are not being delivered. See /readyz for the cause, or run: toa-outbox check'

      - alert: ToaOutboxDeadLetters
        expr: max by (component, sink) (toa_outbox_sink_dead_deliveries) > 0
        labels: { severity: warning }
        annotations:
          summary: 'Sink {{ $labels.sink }} has {{ $value }} dead letters from {{ $labels.component }}'
          description: 'Check the Failures page of the console, or run: toa-outbox list --state dead --newest'

      - alert: ToaOutboxSinkPaused
        expr: max by (sink) (toa_outbox_sink_paused) == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: 'Sink {{ $labels.sink }} has been paused for an hour'
          description: 'Its backlog is retained. The Sinks page of the console shows who paused it and why.'

      - alert: ToaOutboxSinkOrphaned
        expr: max by (component, sink) (toa_outbox_sink_orphaned) == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: 'No instance serves sink {{ $labels.sink }} or one of its labels'
          description: 'Its backlog is dead-lettered when the registration expires. Start an instance with this sink, or remove the sink.'

      - alert: ToaOutboxMalformedRows
        expr: sum by (component) (increase(toa_outbox_malformed_rows_total[15m])) > 0
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.component }} has malformed rows that cannot be delivered'
          description: 'Run: toa-outbox list --state unreadable'

      - alert: ToaOutboxCircuitOpen
        expr: max by (sink, partition) (toa_outbox_circuit_open) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: 'Delivery to {{ $labels.sink }} {{ $labels.partition }} is failing'
          description: 'Messages stay in the outbox and are retried. The Sinks page of the console shows the error.'

      - alert: ToaOutboxMessagesUnroutable
        expr: max by (exchange) (toa_outbox_exchange_without_queue) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: 'RabbitMQ is dropping unroutable messages on exchange {{ $labels.exchange }}'
          description: 'Bind a queue, then use toa-outbox replay before retention deletes the rows.'

      # With several RabbitMQ sinks per instance, replace 1 with their number.
      - alert: ToaOutboxBrokerUnavailable
        expr: max(toa_outbox_connected) < 1 or max(toa_outbox_blocked) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: 'RabbitMQ is unreachable or has blocked the connection'
          description: 'Events stay in the outbox until it recovers.'
