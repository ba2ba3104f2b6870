# A copy of deploy/prometheus/rules.yml. After you have changed that file, write this one again with:
#   UPDATE_EXPECT=1 cargo test --workspace --test deploy rules
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: { name: services }
spec:
  groups:
    - name: outbox
      rules:
        # Without failed and blocked events, which have an alert of their own.
        - record: service:outbox_waiting_events:max
          expr: max by (service) (sum by (service, job, instance) (outbox_events{state=~"ready|scheduled|leased"}))

        # Milliseconds are normal. The death of a relay costs its lease, 8 s, and a restart of the broker some more.
        - alert: OutboxEventsLate
          expr: max by (service) (outbox_oldest_unpublished_age_seconds) > 60
          for: 1m
          labels: { severity: critical }
          annotations:
            summary: "{{ $labels.service }}: the oldest event has waited {{ $value | humanizeDuration }} to be published"
            runbook_url: docs/runbook.md#outboxeventslate

        # The gauge counts to 100,000 and then stays there.
        - alert: OutboxBacklogGrowing
          expr: |
            (service:outbox_waiting_events:max > 1000 and deriv(service:outbox_waiting_events:max[10m]) > 0)
            or max by (service) (sum by (service, job, instance) (outbox_events)) >= 100000
          for: 5m
          labels: { severity: critical }
          annotations:
            summary: "{{ $labels.service }}: {{ $value }} events are unpublished, and the backlog is growing"
            runbook_url: docs/runbook.md#outboxbackloggrowing

        - alert: OutboxNotPublishing
          expr: |
            sum by (service) (rate(outbox_appended_total[5m])) > 0
            unless sum by (service) (rate(outbox_published_total[5m])) > 0
            and max by (service) (outbox_oldest_unpublished_age_seconds) > 0
          for: 5m
          labels: { severity: critical }
          annotations:
            summary: "{{ $labels.service }}: the service appends events, and no relay publishes them"
            runbook_url: docs/runbook.md#outboxnotpublishing

        - alert: OutboxEventsFailed
          expr: sum by (service) (max by (service, state) (outbox_events{state=~"failed|blocked"})) > 0
          for: 1m
          labels: { severity: warning }
          annotations:
            summary: "{{ $labels.service }}: {{ $value }} events are failed, or blocked behind a failed one"
            runbook_url: docs/runbook.md#outboxeventsfailed

        # A lease expires only if a relay died, froze, or lost its database.
        - alert: OutboxLeasesExpiring
          expr: |
            sum by (service) (increase(outbox_expired_leases_total[15m]))
            + sum by (service) (increase(outbox_lost_leases_total[15m])) > 0
          labels: { severity: warning }
          annotations:
            summary: "{{ $labels.service }}: relays lost the leases of {{ $value | humanize }} events"
            runbook_url: docs/runbook.md#outboxleasesexpiring

        # Only relays with RELAY=cdc have this gauge, and one of them reads the WAL for all.
        - alert: CdcReaderDown
          expr: max by (service) (outbox_wal_active) == 0
          for: 5m
          labels: { severity: warning }
          annotations:
            summary: "{{ $labels.service }}: no relay can read the write-ahead log, so all of them poll"
            runbook_url: docs/runbook.md#cdcreaderdown

        - alert: VacuumBlocked
          expr: max by (service) (outbox_snapshot_age_seconds) > 60
          for: 15m
          labels: { severity: warning }
          annotations:
            summary: "{{ $labels.service }}: a transaction {{ $value | humanizeDuration }} old blocks vacuum"
            runbook_url: docs/runbook.md#vacuumblocked

        # Retention runs every minute, and each run removes every row that is due.
        - alert: RetentionBehind
          expr: max by (service, table) (retention_lag_seconds) > 3600
          for: 15m
          labels: { severity: warning }
          annotations:
            summary: "{{ $labels.service }}: {{ $labels.table }} has rows that retention should have removed {{ $value | humanizeDuration }} ago"
            runbook_url: docs/runbook.md#retentionbehind

    - name: inbox
      rules:
        - record: service_consumer:inbox_lag_messages:max
          expr: max by (service, consumer) (inbox_consumer_pending_messages + inbox_consumer_ack_pending_messages)

        - alert: InboxLagGrowing
          expr: service_consumer:inbox_lag_messages:max > 1000 and deriv(service_consumer:inbox_lag_messages:max[10m]) > 0
          for: 5m
          labels: { severity: critical }
          annotations:
            summary: "{{ $labels.service }}: {{ $labels.consumer }} is {{ $value }} messages behind, and the lag rises"
            runbook_url: docs/runbook.md#inboxlaggrowing

        # A few messages are enough: a handler that hangs holds back every message behind them.
        - alert: InboxNotConsuming
          expr: service_consumer:inbox_lag_messages:max > 0 unless sum by (service, consumer) (rate(inbox_deliveries_total[5m])) > 0
          for: 5m
          labels: { severity: critical }
          annotations:
            summary: "{{ $labels.service }}: {{ $value }} messages wait, and {{ $labels.consumer }} handles none"
            runbook_url: docs/runbook.md#inboxnotconsuming

        - alert: InboxDeadLetters
          expr: max by (service) (inbox_dead_letters) > 0
          for: 1m
          labels: { severity: warning }
          annotations:
            summary: "{{ $labels.service }}: {{ $value }} dead letters wait for a decision"
            runbook_url: docs/runbook.md#inboxdeadletters

        # While a dependency is down, the consumer parks and acknowledges each message, so the broker shows no lag.
        - alert: InboxBacklog
          expr: sum by (service) (max by (service, reason) (inbox_parked_events{reason=~"ready|retry"})) > 100
          for: 3m
          labels: { severity: critical }
          annotations:
            summary: "{{ $labels.service }}: {{ $value }} events wait for their handler"
            runbook_url: docs/runbook.md#inboxbacklog

        - alert: InboxEventsMissing
          expr: max by (service) (inbox_gaps) > 0
          for: 1m
          labels: { severity: warning }
          annotations:
            summary: "{{ $labels.service }}: {{ $value }} events wait for one that has not arrived; outboxctl status names it and its repair"
            runbook_url: docs/runbook.md#inboxeventsmissing

        # Also for a few events, which the alerts above do not show.
        - alert: InboxEventsParked
          expr: max by (service, reason) (inbox_parked_events) > 0
          for: 15m
          labels: { severity: warning }
          annotations:
            summary: "{{ $labels.service }}: {{ $value }} events stay parked ({{ $labels.reason }})"
            runbook_url: docs/runbook.md#inboxeventsparked

    - name: stores
      rules:
        # The gauge reports an incident for at least an hour, so that operators also see repaired ones.
        - alert: DataLossDetected
          expr: max by (service, kind) (data_loss_incidents) > 0
          labels: { severity: critical }
          annotations:
            summary: "{{ $labels.service }}: acknowledged data was lost ({{ $labels.kind }})"
            runbook_url: docs/runbook.md#datalossdetected

    - name: process
      rules:
        # A process exits when a task ends. Without the gauges task, it is still waiting for its database.
        - alert: TaskDown
          expr: |
            up{job=~".+-(service|relay)"} == 0
            or process_task_up == 0
            or (up{job=~".+-(service|relay)"} == 1 unless on (job, instance) process_task_up{task="gauges"})
          for: 1m
          labels: { severity: critical }
          annotations:
            summary: "{{ $labels.job }} at {{ $labels.instance }} or one of its tasks is down"
            runbook_url: docs/runbook.md#taskdown

        # Without a pod, Prometheus has no target, so no other alert can fire. The first part remembers each service
        # for a day. Add an `absent` line for each of your services, so that the alert also fires if one never starts.
        - alert: ServiceAbsent
          expr: |
            (group by (job) (last_over_time(up{job=~".+-(service|relay)"}[1d])) unless group by (job) (up))
            or absent(up{job="order-service"})
            or absent(up{job="payment-service"})
          for: 2m
          labels: { severity: critical }
          annotations:
            summary: "{{ $labels.job }} has no instance"
            runbook_url: docs/runbook.md#serviceabsent

        # While a service cannot reach its database, its gauges do not change. This alert shows the fault.
        - alert: RequestsFailing
          expr: sum by (service) (rate(http_request_duration_seconds_count{status=~"5.."}[5m])) > 0
          for: 2m
          labels: { severity: critical }
          annotations:
            summary: "{{ $labels.service }}: clients get errors, {{ $value | humanize }} a second"
            runbook_url: docs/runbook.md#requestsfailing

    - name: payments
      rules:
        # The service refunds within seconds, so what is left after two minutes needs an operator.
        - alert: ChargesNotRefunded
          expr: max by (service) (gateway_unrefunded_charges) > 0
          for: 2m
          labels: { severity: critical }
          annotations:
            summary: "{{ $labels.service }}: {{ $value }} charges are not refunded"
            runbook_url: docs/runbook.md#chargesnotrefunded

        # A wrong API key can decline every card, and no request fails. Adjust the share to your shop.
        - alert: PaymentsDeclined
          expr: |
            sum by (service) (increase(outbox_appended_total{event_type="PaymentDeclined"}[30m]))
              / sum by (service) (increase(outbox_appended_total{event_type=~"PaymentCaptured|PaymentDeclined"}[30m])) > 0.5
            and sum by (service) (increase(outbox_appended_total{event_type="PaymentDeclined"}[30m])) >= 10
          for: 2m
          labels: { severity: critical }
          annotations:
            summary: "{{ $labels.service }}: {{ $value | humanizePercentage }} of the payments are declined"
            runbook_url: docs/runbook.md#paymentsdeclined
