# A copy of deploy/prometheus/rules.yml. After you have changed that file, write this one again with:
#   UPDATE_EXPECT=1 cargo test --workspace --test deploy rules
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: { name: services }
spec:
  groups:
    - name: outbox
      rules:
        # The events that wait to be published. Failed and blocked events are left out, because OutboxEventsFailed
        # reports them.
        - record: service:outbox_waiting_events:max
          expr: max by (namespace, service) (sum by (namespace, service, job, instance) (outbox_events{state=~"ready|scheduled|leased"}))

        # An event is normally published within milliseconds. If a relay dies, its events wait until the lease expires
        # after 8 s, and a restart of the broker takes somewhat longer. Neither should fire this alert.
        - alert: OutboxEventsLate
          expr: max by (namespace, service) (outbox_oldest_unpublished_age_seconds) > 60
          for: 1m
          labels: { severity: critical }
          annotations:
            summary: "{{ $labels.service }}: the oldest event has waited {{ $value | humanizeDuration }} to be published"
            runbook_url: docs/runbook.md#outboxeventslate

        # The gauge outbox_events stops counting at 100,000, so a larger backlog no longer seems to grow. The second
        # condition keeps the alert firing in that case.
        - alert: OutboxBacklogGrowing
          expr: |
            (service:outbox_waiting_events:max > 1000 and deriv(service:outbox_waiting_events:max[10m]) > 0)
            or max by (namespace, service) (sum by (namespace, service, job, instance) (outbox_events)) >= 100000
          for: 5m
          labels: { severity: critical }
          annotations:
            summary: "{{ $labels.service }}: {{ $value }} events are unpublished, and the backlog is growing"
            runbook_url: docs/runbook.md#outboxbackloggrowing

        # The histogram counts each published event, as outbox_published_total does. But that counter has a series for
        # each event type, which begins with the first such event, and a series that begins with 1 has no rate.
        - alert: OutboxNotPublishing
          expr: |
            max by (namespace, service) (outbox_oldest_unpublished_age_seconds) > 60
            unless sum by (namespace, service) (rate(outbox_append_to_ack_seconds_count[5m])) > 0
          for: 5m
          labels: { severity: critical }
          annotations:
            summary: "{{ $labels.service }}: events are waiting, and no relay publishes them"
            runbook_url: docs/runbook.md#outboxnotpublishing

        - alert: OutboxEventsFailed
          expr: sum by (namespace, service) (max by (namespace, service, state) (outbox_events{state=~"failed|blocked"})) > 0
          for: 1m
          labels: { severity: warning }
          annotations:
            summary: "{{ $labels.service }}: {{ $value }} events have failed, or are blocked behind a failed event"
            runbook_url: docs/runbook.md#outboxeventsfailed

        # A lease expires only if a relay died, froze, or lost its database.
        - alert: OutboxLeasesExpiring
          expr: |
            sum by (namespace, service) (increase(outbox_expired_leases_total[15m]))
            + sum by (namespace, service) (increase(outbox_lost_leases_total[15m])) > 0
          labels: { severity: warning }
          annotations:
            summary: "{{ $labels.service }}: relays lost the leases of {{ $value | humanize }} events"
            runbook_url: docs/runbook.md#outboxleasesexpiring

        # Only relays with RELAY=cdc have this gauge. One relay reads the write-ahead log for the whole service, so the
        # alert fires only if the gauge is 0 on every relay.
        - alert: CdcReaderDown
          expr: max by (namespace, service) (outbox_wal_active) == 0
          for: 5m
          labels: { severity: warning }
          annotations:
            summary: "{{ $labels.service }}: no relay can read the write-ahead log, so all of them poll"
            runbook_url: docs/runbook.md#cdcreaderdown

        - alert: VacuumBlocked
          expr: max by (namespace, service) (outbox_snapshot_age_seconds) > 60
          for: 15m
          labels: { severity: warning }
          annotations:
            summary: "{{ $labels.service }}: a transaction that has been open for {{ $value | humanizeDuration }} is blocking vacuum"
            runbook_url: docs/runbook.md#vacuumblocked

        # Retention runs every minute and removes every row that is due, so no row should be an hour overdue.
        - alert: RetentionBehind
          expr: max by (namespace, service, table) (retention_lag_seconds) > 3600
          for: 15m
          labels: { severity: warning }
          annotations:
            summary: "{{ $labels.service }}: {{ $labels.table }} has rows that retention should have removed {{ $value | humanizeDuration }} ago"
            runbook_url: docs/runbook.md#retentionbehind

    - name: inbox
      rules:
        - record: service_consumer:inbox_lag_messages:max
          expr: max by (namespace, service, consumer) (inbox_consumer_pending_messages + inbox_consumer_ack_pending_messages)

        - alert: InboxLagGrowing
          expr: service_consumer:inbox_lag_messages:max > 1000 and deriv(service_consumer:inbox_lag_messages:max[10m]) > 0
          for: 5m
          labels: { severity: critical }
          annotations:
            summary: "{{ $labels.service }}: {{ $labels.consumer }} is {{ $value }} messages behind, and the lag is growing"
            runbook_url: docs/runbook.md#inboxlaggrowing

        # This alert fires even for a few messages, because a handler that hangs holds back every later message.
        - alert: InboxNotConsuming
          expr: service_consumer:inbox_lag_messages:max > 0 unless sum by (namespace, service, consumer) (rate(inbox_deliveries_total[5m])) > 0
          for: 5m
          labels: { severity: critical }
          annotations:
            summary: "{{ $labels.service }}: {{ $value }} messages are waiting, but {{ $labels.consumer }} is not handling any"
            runbook_url: docs/runbook.md#inboxnotconsuming

        # A service that cannot read its stream cannot read its lag either, so the two alerts above stay silent. One
        # instance that reads is enough. Without last_over_time, a failed scrape or a restart would end the alert. Its
        # two minutes must stay below `for`, or a subscription that you have removed would fire the alert.
        - alert: InboxCannotRead
          expr: |
            group by (namespace, service, consumer) (last_over_time(inbox_consumer_reading[2m]) == 0)
            unless on (namespace, service, consumer) inbox_consumer_reading == 1
          for: 5m
          labels: { severity: critical }
          annotations:
            summary: "{{ $labels.service }}: {{ $labels.consumer }} cannot read its stream"
            runbook_url: docs/runbook.md#inboxcannotread

        - alert: InboxDeadLetters
          expr: max by (namespace, service) (inbox_dead_letters) > 0
          for: 1m
          labels: { severity: warning }
          annotations:
            summary: "{{ $labels.service }}: {{ $value }} dead letters are waiting for you to retry or discard them"
            runbook_url: docs/runbook.md#inboxdeadletters

        # While a handler's dependency is down, the consumer parks each message in the database and acknowledges it. The
        # broker then shows no lag, so this alert counts the parked events.
        - alert: InboxBacklog
          expr: sum by (namespace, service) (max by (namespace, service, reason) (inbox_parked_events{reason=~"ready|retry"})) > 100
          for: 3m
          labels: { severity: critical }
          annotations:
            summary: "{{ $labels.service }}: {{ $value }} parked events are waiting for their handler"
            runbook_url: docs/runbook.md#inboxbacklog

        # The gauge leaves out what another running release handles, so a rolling deploy does not fire this alert.
        - alert: InboxEventsUnhandled
          expr: max by (namespace, service, consumer, event_type) (inbox_unhandled_events) > 0
          for: 2m
          labels: { severity: warning }
          annotations:
            summary: "{{ $labels.service }}: {{ $labels.consumer }} has no handler for {{ $labels.event_type }}, so those events and their aggregates wait"
            runbook_url: docs/runbook.md#inboxeventsunhandled

        - alert: TimeoutsOverdue
          expr: max by (namespace, service) (inbox_overdue_timeouts) > 0
          for: 2m
          labels: { severity: warning }
          annotations:
            summary: "{{ $labels.service }}: {{ $value }} timeouts are overdue, and no instance takes them"
            runbook_url: docs/runbook.md#timeoutsoverdue

        - alert: InboxEventsMissing
          expr: max by (namespace, service) (inbox_gaps) > 0
          for: 1m
          labels: { severity: warning }
          annotations:
            summary: "{{ $labels.service }}: {{ $value }} events are waiting for an earlier event that has not arrived; run outboxctl status to see the missing event and how to repair the gap"
            runbook_url: docs/runbook.md#inboxeventsmissing

        # This alert also catches a few events that stay parked, which are too few for InboxBacklog.
        - alert: InboxEventsParked
          expr: max by (namespace, service, reason) (inbox_parked_events) > 0
          for: 15m
          labels: { severity: warning }
          annotations:
            summary: "{{ $labels.service }}: {{ $value }} events are still parked (reason: {{ $labels.reason }})"
            runbook_url: docs/runbook.md#inboxeventsparked

    - name: stores
      rules:
        # The gauge reports an incident for at least an hour, so that you also learn of a loss that has already been
        # repaired.
        - alert: DataLossDetected
          expr: max by (namespace, service, kind) (data_loss_incidents) > 0
          labels: { severity: critical }
          annotations:
            summary: "{{ $labels.service }}: acknowledged data was lost ({{ $labels.kind }})"
            runbook_url: docs/runbook.md#{{ $labels.kind }}

        # The audits are CronJobs, so these rules need kube-state-metrics. Without it, they have no series and stay silent.
        # A CronJob that has never succeeded counts from its creation, so that a fresh install has time for its first run.
        # Without last_over_time, one failed scrape of kube-state-metrics would end the alerts below.
        - record: cronjob:last_success_timestamp_seconds:max
          expr: |
            max by (namespace, cronjob) (last_over_time(kube_cronjob_status_last_successful_time{cronjob=~".+-audit"}[10m]))
            or max by (namespace, cronjob) (last_over_time(kube_cronjob_created{cronjob=~".+-audit"}[10m]))

        # A run has failed if it was due after the last success, and is no longer active.
        - record: cronjob:failed_run_timestamp_seconds:max
          expr: |
            max by (namespace, cronjob) (kube_cronjob_status_last_schedule_time) > cronjob:last_success_timestamp_seconds:max
            unless max by (namespace, cronjob) (kube_cronjob_status_active) > 0

        # The first condition remembers a failed run until a later one succeeds, so the alert stays on while the next run
        # is active. The second finds an audit that does not run at all. Its 90 minutes are the hour between two runs, and
        # the 30 minutes that a run may take.
        - alert: OutboxAuditFailing
          expr: |
            label_replace(
              max_over_time(cronjob:failed_run_timestamp_seconds:max{cronjob=~".+-outbox-audit"}[3h])
                > cronjob:last_success_timestamp_seconds:max
              or time() - cronjob:last_success_timestamp_seconds:max{cronjob=~".+-outbox-audit"} > 90 * 60,
              "service", "$1-service", "cronjob", "(.+)-outbox-audit"
            )
          for: 2m
          labels: { severity: critical }
          annotations:
            summary: "{{ $labels.service }}: the scheduled audit has found lost events, has failed, or does not run"
            runbook_url: docs/runbook.md#outboxauditfailing

    - name: process
      rules:
        # A process exits when one of its tasks ends, which the first two conditions detect. The third condition finds a
        # process that has not started its task `gauges`, because the process is still waiting for its database.
        # The fourth finds a process that waits because the other instances use another database.
        - alert: TaskDown
          expr: |
            up{job=~".+-(service|relay)"} == 0
            or process_task_up == 0
            or (up{job=~".+-(service|relay)"} == 1 unless on (namespace, job, instance) process_task_up{task="gauges"})
            or outbox_second_database == 1
          for: 1m
          labels: { severity: critical }
          annotations:
            summary: "{{ $labels.job }} at {{ $labels.instance }} or one of its tasks is down"
            runbook_url: docs/runbook.md#taskdown

        # If a service has no pod, Prometheus has no target to scrape, so TaskDown cannot fire. The first condition
        # finds a service that was scraped within the last day and is now gone. Add an `absent` line for each of your
        # services, so that the alert also fires for a service that never starts. Such a line is content with a service
        # in any namespace, so with several installations, write one line for each, in this form:
        # `or on (namespace, job) absent(up{namespace="staging", job="shop-service"})`. With `on (job)` alone, an absent
        # staging would hide an absent production.
        - alert: ServiceAbsent
          expr: |
            (group by (namespace, job) (last_over_time(up{job=~".+-(service|relay)"}[1d])) unless group by (namespace, job) (up))
            or on (job) absent(up{job="order-service"})
            or on (job) absent(up{job="payment-service"})
          for: 2m
          labels: { severity: critical }
          annotations:
            summary: "{{ $labels.job }} has no instance"
            runbook_url: docs/runbook.md#serviceabsent

        # While a service cannot reach its database, most of its gauges keep their last values. And an unready instance
        # gets no requests, so it counts no failed ones. Only this alert lasts as long as such an outage.
        #
        # Without last_over_time, a failed scrape or a restart would end the alert. The second condition leaves a service
        # that is scaled to zero to ServiceAbsent, although its instances were unready while they stopped.
        - alert: ServiceUnready
          expr: |
            group by (namespace, service) (last_over_time(process_ready[5m]) == 0)
            and on (namespace, service) up{job=~".+-service"}
            unless on (namespace, service) process_ready == 1
          for: 2m
          labels: { severity: critical }
          annotations:
            summary: "{{ $labels.service }} has no ready instance"
            runbook_url: docs/runbook.md#serviceunready

        - record: service:http_server_errors:rate5m
          expr: sum by (namespace, service) (rate(http_responses_total{outcome="server_error"}[5m]))

        - record: service:http_responses:rate5m
          expr: sum by (namespace, service) (rate(http_responses_total[5m]))

        # One failure among 10,000 requests should wake nobody. With fewer than 100 requests in five minutes, one failure
        # is enough.
        - alert: RequestsFailing
          expr: service:http_server_errors:rate5m / service:http_responses:rate5m > 0.01
          for: 2m
          labels: { severity: critical }
          annotations:
            summary: "{{ $labels.service }}: {{ $value | humanizePercentage }} of the requests fail with a server error"
            runbook_url: docs/runbook.md#requestsfailing

    - name: payments
      rules:
        # The service normally refunds a charge within seconds, so a charge that is still not refunded after two minutes
        # needs an operator.
        - alert: ChargesNotRefunded
          expr: max by (namespace, service) (gateway_unrefunded_charges) > 0
          for: 2m
          labels: { severity: critical }
          annotations:
            summary: "{{ $labels.service }}: {{ $value }} charges are not refunded"
            runbook_url: docs/runbook.md#chargesnotrefunded

        # In general, one stuck event is only a warning. But if that event is `PaymentCaptured` or `OrderCancelled`, a
        # customer has paid for an order that is not paid. The gauges do not know an event's type, so every event counts.
        #
        # The other parked events of payment-service are left out, because they normally wait for the gateway.
        - alert: OrdersStuck
          expr: |
            group by (namespace, service) (
              outbox_events{service=~"order-service|payment-service", state="failed"} > 0
              or inbox_dead_letters{service=~"order-service|payment-service"} > 0
              or inbox_gaps{service="payment-service"} > 0
              or inbox_unhandled_events{service="payment-service"} > 0
              or inbox_parked_events{service="order-service"} > 0
              or gateway_wrong_key == 1
            )
          for: 5m
          labels: { severity: critical }
          annotations:
            summary: "{{ $labels.service }}: events from or to this service are stuck, so customers may have paid for orders that are pending or cancelled"
            runbook_url: docs/runbook.md#ordersstuck

        # With a wrong API key, the gateway can decline every card although no request fails. Adjust the threshold of
        # 50% to the share of declines that is normal for your shop.
        - alert: PaymentsDeclined
          expr: |
            sum by (namespace, service) (increase(outbox_appended_total{event_type="PaymentDeclined"}[30m]))
              / sum by (namespace, service) (increase(outbox_appended_total{event_type=~"PaymentCaptured|PaymentDeclined"}[30m])) > 0.5
            and sum by (namespace, service) (increase(outbox_appended_total{event_type="PaymentDeclined"}[30m])) >= 10
          for: 2m
          labels: { severity: critical }
          annotations:
            summary: "{{ $labels.service }}: {{ $value | humanizePercentage }} of the payments are declined"
            runbook_url: docs/runbook.md#paymentsdeclined

        # Like OutboxAuditFailing. The 26 hours are the day between two runs, and the two hours that a run may take.
        - alert: PaymentAuditFailing
          expr: |
            max_over_time(cronjob:failed_run_timestamp_seconds:max{cronjob="payment-audit"}[3h])
              > cronjob:last_success_timestamp_seconds:max
            or time() - cronjob:last_success_timestamp_seconds:max{cronjob="payment-audit"} > 26 * 3600
          for: 2m
          labels: { severity: critical, service: payment-service }
          annotations:
            summary: "payment-service: the nightly audit has found charges that differ from their payments, has failed, or does not run"
            runbook_url: docs/runbook.md#paymentauditfailing
