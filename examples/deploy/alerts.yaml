# Alerts for Prometheus: name this file under `rule_files`, and have every replica scraped at /metrics. All replicas report
# the same of rows and sinks, so each rule takes the maximum.
groups:
  - name: toa-outbox
    rules:
      - alert: ToaOutboxRowsWait
        expr: max by (component) (toa_outbox_oldest_unpublished_seconds) > 60
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: 'Events of {{ $labels.component }} wait for {{ $value | humanizeDuration }}'
          description: 'Open the page Failures of the console, or run: toa-outbox status'

      - alert: ToaOutboxIsSilent
        expr: absent(toa_outbox_oldest_unpublished_seconds)
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: 'No replica of toa-outbox reports anything'
          description: 'Look whether one runs, and whether Prometheus reaches its address.'

      - alert: ToaOutboxCollectionIsNotFollowed
        expr: max(toa_outbox_unfollowed_collections) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: 'Outbox collections that cannot be followed: {{ $value }}'
          description: 'Their events wait. /readyz names them and says why. Then run: toa-outbox check'

      - alert: ToaOutboxDeadLetters
        expr: max by (component, sink) (toa_outbox_sink_dead_deliveries) > 0
        labels: { severity: warning }
        annotations:
          summary: '{{ $value }} dead letters of {{ $labels.component }} for the sink {{ $labels.sink }}'
          description: 'Open the page Failures of the console, or run: toa-outbox list --state dead --newest'

      - alert: ToaOutboxSinkIsPaused
        expr: max by (sink) (toa_outbox_sink_paused) == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: 'The sink {{ $labels.sink }} has been paused for an hour'
          description: 'Its rows are kept. The page Sinks of the console says who paused it and why.'

      - alert: ToaOutboxSinkHasNoReplica
        expr: max by (component, sink) (toa_outbox_sink_unserved) == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: 'No replica serves the sink {{ $labels.sink }}, or one of its labels'
          description: 'What waits for it becomes dead letters some days later. Start a replica that has it, or remove it.'

      - alert: ToaOutboxRowsCannotBeRead
        expr: sum by (component) (increase(toa_outbox_malformed_rows_total[15m])) > 0
        labels: { severity: warning }
        annotations:
          summary: 'Some rows of {{ $labels.component }} cannot be read, and are not sent'
          description: 'Run: toa-outbox list --state unreadable'

      - alert: ToaOutboxExchangeTakesNothing
        expr: max by (exchange) (toa_outbox_exchange_resting) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: 'The exchange {{ $labels.exchange }} does not take its messages'
          description: 'They wait. The page Sinks of the console says why.'

      - alert: ToaOutboxMessagesAreDropped
        expr: max by (exchange) (toa_outbox_exchange_without_queue) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: 'The exchange {{ $labels.exchange }} has no queue, so RabbitMQ drops its messages'
          description: 'Bind a queue, and publish the rows again before they are deleted.'

      - alert: ToaOutboxHasNoBroker
        expr: max(toa_outbox_connected) == 0 or max(toa_outbox_blocked) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: 'RabbitMQ is away, or takes nothing'
          description: 'Events wait, and none is lost.'
