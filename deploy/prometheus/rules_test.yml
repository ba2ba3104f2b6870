# promtool test rules rules_test.yml
#
# For each alert: the fault, the time before it fires, and a healthy neighbour, or one that only looks faulty. A series
# has one value a minute.

rule_files: [rules.yml]
evaluation_interval: 1m

tests:
  - name: an event that waits for two minutes is late, one that waits for half a minute is not
    interval: 1m
    input_series:
      - { series: 'outbox_oldest_unpublished_age_seconds{service="a", instance="1"}', values: 0 60 120 180 240 }
      - { series: 'outbox_oldest_unpublished_age_seconds{service="a", instance="2"}', values: 0 60 120 180 240 }
      - { series: 'outbox_oldest_unpublished_age_seconds{service="b", instance="1"}', values: 30 30 30 30 30 }
    alert_rule_test:
      - { alertname: OutboxEventsLate, eval_time: 2m, exp_alerts: [] }
      - alertname: OutboxEventsLate
        eval_time: 3m
        exp_alerts:
          - exp_labels: { service: a, severity: critical }
            exp_annotations:
              summary: "a: the oldest event has waited 3m 0s to be published"
              runbook_url: docs/runbook.md#outboxeventslate

  - name: a backlog fires while it grows or cannot be counted, not while it shrinks or is small
    interval: 1m
    input_series:
      - { series: 'outbox_events{service="grows", state="ready"}', values: 900+100x20 }
      - { series: 'outbox_events{service="grows", state="leased"}', values: 500x20 }
      - { series: 'outbox_events{service="shrinks", state="ready"}', values: 90000-1000x20 }
      - { series: 'outbox_events{service="small", state="ready"}', values: 0+10x20 }
      - { series: 'outbox_events{service="blocked", state="blocked"}', values: 5000+100x20 }
      - { series: 'outbox_events{service="full", state="ready"}', values: 60000x20 }
      - { series: 'outbox_events{service="full", state="scheduled"}', values: 40000x20 }
    alert_rule_test:
      - alertname: OutboxBacklogGrowing
        eval_time: 4m
        exp_alerts: []
      - alertname: OutboxBacklogGrowing
        eval_time: 10m
        exp_alerts:
          - exp_labels: { service: grows, severity: critical }
            exp_annotations:
              summary: "grows: 2400 events are unpublished, and the backlog is growing"
              runbook_url: docs/runbook.md#outboxbackloggrowing
          - exp_labels: { service: full, severity: critical }
            exp_annotations:
              summary: "full: 100000 events are unpublished, and the backlog is growing"
              runbook_url: docs/runbook.md#outboxbackloggrowing

  - name: waiting events without a publish fire, a backlog with publishes and silence do not
    interval: 1m
    input_series:
      - { series: 'outbox_append_to_ack_seconds_count{service="stuck"}', values: 7x20 }
      # From a separate relay process.
      - { series: 'outbox_append_to_ack_seconds_count{service="well", job="relay"}', values: 0+5x20 }
      - { series: 'outbox_oldest_unpublished_age_seconds{service="well"}', values: 120x20 }
      - { series: 'outbox_append_to_ack_seconds_count{service="idle"}', values: 9x20 }
      - { series: 'outbox_oldest_unpublished_age_seconds{service="idle"}', values: 0x20 }
      - { series: 'outbox_oldest_unpublished_age_seconds{service="stuck"}', values: 0+60x20 }
      - { series: 'outbox_oldest_unpublished_age_seconds{service="new"}', values: 0+60x20 }
    alert_rule_test:
      - { alertname: OutboxNotPublishing, eval_time: 5m, exp_alerts: [] }
      - alertname: OutboxNotPublishing
        eval_time: 10m
        exp_alerts:
          - exp_labels: { service: stuck, severity: critical }
            exp_annotations:
              summary: "stuck: events are waiting, and no relay publishes them"
              runbook_url: docs/runbook.md#outboxnotpublishing
          - exp_labels: { service: new, severity: critical }
            exp_annotations:
              summary: "new: events are waiting, and no relay publishes them"
              runbook_url: docs/runbook.md#outboxnotpublishing

  - name: a relay that restarts beside a last order does not fire
    interval: 1m
    input_series:
      - { series: 'outbox_oldest_unpublished_age_seconds{service="a"}', values: 0x8 90 0x20 }
      - { series: 'outbox_append_to_ack_seconds_count{service="a"}', values: _x9 1x20 }
    alert_rule_test:
      - { alertname: OutboxNotPublishing, eval_time: 14m, exp_alerts: [] }
      - { alertname: OutboxNotPublishing, eval_time: 15m, exp_alerts: [] }

  - name: one failed event and its followers are counted together, once for all processes
    interval: 1m
    input_series:
      - { series: 'outbox_events{service="a", instance="1", state="failed"}', values: 0 1 1 1 }
      - { series: 'outbox_events{service="a", instance="1", state="blocked"}', values: 0 4 4 4 }
      - { series: 'outbox_events{service="a", instance="2", state="failed"}', values: 0 1 1 1 }
      - { series: 'outbox_events{service="a", instance="2", state="blocked"}', values: 0 4 4 4 }
      - { series: 'outbox_events{service="b", instance="1", state="failed"}', values: 0x4 }
      - { series: 'outbox_events{service="b", instance="1", state="scheduled"}', values: 9x4 }
    alert_rule_test:
      - { alertname: OutboxEventsFailed, eval_time: 1m, exp_alerts: [] }
      - alertname: OutboxEventsFailed
        eval_time: 2m
        exp_alerts:
          - exp_labels: { service: a, severity: warning }
            exp_annotations:
              summary: "a: 5 events have failed, or are blocked behind a failed event"
              runbook_url: docs/runbook.md#outboxeventsfailed

  - name: an expired lease fires at once and for 15 minutes
    interval: 1m
    input_series:
      - { series: 'outbox_expired_leases_total{service="a"}', values: 0 0 5x30 }
      - { series: 'outbox_lost_leases_total{service="a"}', values: 0x32 }
      - { series: 'outbox_expired_leases_total{service="b"}', values: 3x32 }
      - { series: 'outbox_lost_leases_total{service="b"}', values: 0x32 }
    alert_rule_test:
      - { alertname: OutboxLeasesExpiring, eval_time: 1m, exp_alerts: [] }
      - alertname: OutboxLeasesExpiring
        eval_time: 15m
        exp_alerts:
          - exp_labels: { service: a, severity: warning }
            exp_annotations:
              summary: "a: relays lost the leases of 5 events"
              runbook_url: docs/runbook.md#outboxleasesexpiring
      - { alertname: OutboxLeasesExpiring, eval_time: 20m, exp_alerts: [] }

  - name: a transaction that stays open blocks vacuum, many short ones do not
    interval: 1m
    input_series:
      - { series: 'outbox_snapshot_age_seconds{service="a"}', values: 0+60x20 }
      - { series: 'outbox_snapshot_age_seconds{service="b"}', values: 20 80 3 70 20 80 3 70 20 80 3 70 20 80 3 70 20 80 3 70 20 }
    alert_rule_test:
      - { alertname: VacuumBlocked, eval_time: 16m, exp_alerts: [] }
      - alertname: VacuumBlocked
        eval_time: 17m
        exp_alerts:
          - exp_labels: { service: a, severity: warning }
            exp_annotations:
              summary: "a: a transaction that has been open for 17m 0s is blocking vacuum"
              runbook_url: docs/runbook.md#vacuumblocked

  - name: rows an hour overdue fire, once for all processes; those of a long clean-up do not
    interval: 1m
    input_series:
      - { series: 'retention_lag_seconds{service="a", instance="1", table="outbox_deliveries"}', values: 3000+60x40 }
      - { series: 'retention_lag_seconds{service="a", instance="2", table="outbox_deliveries"}', values: 3000+60x40 }
      - { series: 'retention_lag_seconds{service="a", instance="1", table="processed_events"}', values: 60x40 }
      - { series: 'retention_lag_seconds{service="b", instance="1", table="outbox_deliveries"}', values: 86400x10 0x30 }
    alert_rule_test:
      - { alertname: RetentionBehind, eval_time: 25m, exp_alerts: [] }
      - alertname: RetentionBehind
        eval_time: 26m
        exp_alerts:
          - exp_labels: { service: a, table: outbox_deliveries, severity: warning }
            exp_annotations:
              summary: "a: outbox_deliveries has rows that retention should have removed 1h 16m 0s ago"
              runbook_url: docs/runbook.md#retentionbehind

  - name: a lag fires while it grows, delivered or not, and not while it shrinks
    interval: 1m
    input_series:
      - { series: 'inbox_consumer_pending_messages{service="grows", consumer="reader"}', values: 500+100x20 }
      - { series: 'inbox_consumer_ack_pending_messages{service="grows", consumer="reader"}', values: 800x20 }
      - { series: 'inbox_consumer_pending_messages{service="shrinks", consumer="reader"}', values: 90000-1000x20 }
      - { series: 'inbox_consumer_ack_pending_messages{service="shrinks", consumer="reader"}', values: 256x20 }
      - { series: 'inbox_consumer_pending_messages{service="small", consumer="reader"}', values: 0+10x20 }
      - { series: 'inbox_consumer_ack_pending_messages{service="small", consumer="reader"}', values: 0x20 }
    alert_rule_test:
      - { alertname: InboxLagGrowing, eval_time: 5m, exp_alerts: [] }
      - alertname: InboxLagGrowing
        eval_time: 10m
        exp_alerts:
          - exp_labels: { service: grows, consumer: reader, severity: critical }
            exp_annotations:
              summary: "grows: reader is 2300 messages behind, and the lag is growing"
              runbook_url: docs/runbook.md#inboxlaggrowing

  - name: a few waiting messages fire while the consumer handles none; those of a busy consumer do not
    interval: 1m
    input_series:
      - { series: 'inbox_consumer_pending_messages{service="hangs", consumer="reader"}', values: 0x5 1x20 }
      - { series: 'inbox_consumer_ack_pending_messages{service="hangs", consumer="reader"}', values: 0x5 2x20 }
      - { series: 'inbox_deliveries_total{service="hangs", consumer="reader", outcome="applied"}', values: 0+7x5 42x20 }
      - { series: 'inbox_consumer_pending_messages{service="new", consumer="reader"}', values: 1x20 }
      - { series: 'inbox_consumer_ack_pending_messages{service="new", consumer="reader"}', values: 0x20 }
      - { series: 'inbox_consumer_pending_messages{service="busy", consumer="reader"}', values: 500x20 }
      - { series: 'inbox_consumer_ack_pending_messages{service="busy", consumer="reader"}', values: 256x20 }
      - { series: 'inbox_deliveries_total{service="busy", consumer="reader", outcome="applied"}', values: 0+9x20 }
      - { series: 'inbox_consumer_pending_messages{service="idle", consumer="reader"}', values: 0x20 }
      - { series: 'inbox_consumer_ack_pending_messages{service="idle", consumer="reader"}', values: 0x20 }
    alert_rule_test:
      - { alertname: InboxNotConsuming, eval_time: 4m, exp_alerts: [] }
      - alertname: InboxNotConsuming
        eval_time: 17m
        exp_alerts:
          - exp_labels: { service: hangs, consumer: reader, severity: critical }
            exp_annotations:
              summary: "hangs: 3 messages are waiting, but reader is not handling any"
              runbook_url: docs/runbook.md#inboxnotconsuming
          - exp_labels: { service: new, consumer: reader, severity: critical }
            exp_annotations:
              summary: "new: 1 messages are waiting, but reader is not handling any"
              runbook_url: docs/runbook.md#inboxnotconsuming

  - name: a consumer that cannot read fires until it reads; a restart, a deploy or a removed subscription does not
    interval: 1m
    input_series:
      - { series: 'inbox_consumer_reading{service="revoked", consumer="reader", instance="1"}', values: 1 0x7 stale }
      - { series: 'inbox_consumer_reading{service="revoked", consumer="reader", instance="2"}', values: _x10 0 0 1x5 }
      - { series: 'inbox_consumer_reading{service="revoked", consumer="other", instance="1"}', values: 1x20 }
      - { series: 'inbox_consumer_reading{service="revoked", consumer="reader", namespace="healthy"}', values: 1x20 }
      - { series: 'inbox_consumer_reading{service="restart", consumer="reader"}', values: 1 0 0 0 1x20 }
      - { series: 'inbox_consumer_reading{service="deploy", consumer="reader", instance="1"}', values: 1 1 0 stale }
      - { series: 'inbox_consumer_reading{service="deploy", consumer="reader", instance="2"}', values: _ 0 1x20 }
      - { series: 'inbox_consumer_reading{service="one-of-two", consumer="reader", instance="1"}', values: 0x20 }
      - { series: 'inbox_consumer_reading{service="one-of-two", consumer="reader", instance="2"}', values: 1x20 }
      - { series: 'inbox_consumer_reading{service="removed", consumer="reader"}', values: 1 0 stale }
    alert_rule_test:
      - { alertname: InboxCannotRead, eval_time: 5m, exp_alerts: [] }
      - alertname: InboxCannotRead
        eval_time: 6m
        exp_alerts: &cannot_read
          - exp_labels: { service: revoked, consumer: reader, severity: critical }
            exp_annotations:
              summary: "revoked: reader cannot read its stream"
              runbook_url: docs/runbook.md#inboxcannotread
      - { alertname: InboxCannotRead, eval_time: 11m, exp_alerts: *cannot_read }
      - { alertname: InboxCannotRead, eval_time: 12m, exp_alerts: [] }

  - name: a dead letter fires until it is gone
    interval: 1m
    input_series:
      - { series: 'inbox_dead_letters{service="a"}', values: 0 2 2 2 0 0 }
      - { series: 'inbox_dead_letters{service="b"}', values: 0x5 }
    alert_rule_test:
      - { alertname: InboxDeadLetters, eval_time: 1m, exp_alerts: [] }
      - alertname: InboxDeadLetters
        eval_time: 2m
        exp_alerts:
          - exp_labels: { service: a, severity: warning }
            exp_annotations:
              summary: "a: 2 dead letters are waiting for you to retry or discard them"
              runbook_url: docs/runbook.md#inboxdeadletters
      - { alertname: InboxDeadLetters, eval_time: 4m, exp_alerts: [] }

  - name: a charge without a payment fires until it is refunded
    interval: 1m
    input_series:
      - { series: 'gateway_unrefunded_charges{service="a"}', values: 0 1 0 2 2 2 0 }
      - { series: 'gateway_unrefunded_charges{service="b"}', values: 0x6 }
    alert_rule_test:
      - { alertname: ChargesNotRefunded, eval_time: 4m, exp_alerts: [] }
      - alertname: ChargesNotRefunded
        eval_time: 5m
        exp_alerts:
          - exp_labels: { service: a, severity: critical }
            exp_annotations:
              summary: "a: 2 charges are not refunded"
              runbook_url: docs/runbook.md#chargesnotrefunded
      - { alertname: ChargesNotRefunded, eval_time: 6m, exp_alerts: [] }

  - name: one event of the pair that has failed or is a dead letter is critical until it is gone
    interval: 1m
    input_series:
      - { series: 'inbox_dead_letters{service="order-service", instance="1"}', values: 0 1x6 0x20 }
      - { series: 'inbox_dead_letters{service="order-service", instance="2"}', values: 0 1x6 0x20 }
      - { series: 'inbox_dead_letters{service="payment-service"}', values: 0 1x6 0x20 }
      - { series: 'inbox_dead_letters{service="mail-service"}', values: 1x20 }
      - { series: 'outbox_events{service="order-service", state="failed"}', values: 0x9 1x10 }
      - { series: 'outbox_events{service="payment-service", state="failed"}', values: 0x9 1x10 }
      - { series: 'outbox_events{service="payment-service", state="ready"}', values: 5x20 }
    alert_rule_test:
      - { alertname: OrdersStuck, eval_time: 5m, exp_alerts: [] }
      - alertname: OrdersStuck
        eval_time: 6m
        exp_alerts:
          - exp_labels: { service: order-service, severity: critical }
            exp_annotations:
              summary: "order-service: events from or to this service are stuck, so customers may have paid for orders that are pending or cancelled"
              runbook_url: docs/runbook.md#ordersstuck
          - exp_labels: { service: payment-service, severity: critical }
            exp_annotations:
              summary: "payment-service: events from or to this service are stuck, so customers may have paid for orders that are pending or cancelled"
              runbook_url: docs/runbook.md#ordersstuck
      - { alertname: OrdersStuck, eval_time: 8m, exp_alerts: [] }
      - alertname: OrdersStuck
        eval_time: 15m
        exp_alerts:
          - exp_labels: { service: order-service, severity: critical }
            exp_annotations:
              summary: "order-service: events from or to this service are stuck, so customers may have paid for orders that are pending or cancelled"
              runbook_url: docs/runbook.md#ordersstuck
          - exp_labels: { service: payment-service, severity: critical }
            exp_annotations:
              summary: "payment-service: events from or to this service are stuck, so customers may have paid for orders that are pending or cancelled"
              runbook_url: docs/runbook.md#ordersstuck

  - name: a payment's event that stays parked is critical, and so is a missing event of an order, but not a slow gateway
    interval: 1m
    input_series:
      - { series: 'inbox_parked_events{service="order-service", reason="retry"}', values: 1x2 0x20 }
      - { series: 'inbox_parked_events{service="order-service", reason="ready"}', values: 0x2 1x3 0x20 }
      - { series: 'inbox_parked_events{service="payment-service", reason="retry"}', values: 9x20 }
      - { series: 'inbox_gaps{service="payment-service"}', values: 0x9 1x10 }
    alert_rule_test:
      - alertname: OrdersStuck
        eval_time: 5m
        exp_alerts:
          - exp_labels: { service: order-service, severity: critical }
            exp_annotations:
              summary: "order-service: events from or to this service are stuck, so customers may have paid for orders that are pending or cancelled"
              runbook_url: docs/runbook.md#ordersstuck
      - alertname: OrdersStuck
        eval_time: 15m
        exp_alerts:
          - exp_labels: { service: payment-service, severity: critical }
            exp_annotations:
              summary: "payment-service: events from or to this service are stuck, so customers may have paid for orders that are pending or cancelled"
              runbook_url: docs/runbook.md#ordersstuck

  - name: an event without a handler is named after two minutes, and is critical in payment-service
    interval: 1m
    input_series:
      - { series: 'inbox_unhandled_events{service="payment-service", consumer="c", event_type="OrderCreated", instance="1"}', values: 0 3x6 0x20 }
      - { series: 'inbox_unhandled_events{service="payment-service", consumer="c", event_type="OrderCreated", instance="2"}', values: 0 3x6 0x20 }
      - { series: 'inbox_unhandled_events{service="payment-service", consumer="c", event_type="other", instance="1"}', values: 0x20 }
    alert_rule_test:
      - { alertname: InboxEventsUnhandled, eval_time: 2m, exp_alerts: [] }
      - alertname: InboxEventsUnhandled
        eval_time: 3m
        exp_alerts:
          - exp_labels: { service: payment-service, consumer: c, event_type: OrderCreated, severity: warning }
            exp_annotations:
              summary: "payment-service: c has no handler for OrderCreated, so those events and their aggregates wait"
              runbook_url: docs/runbook.md#inboxeventsunhandled
      - alertname: OrdersStuck
        eval_time: 6m
        exp_alerts:
          - exp_labels: { service: payment-service, severity: critical }
            exp_annotations:
              summary: "payment-service: events from or to this service are stuck, so customers may have paid for orders that are pending or cancelled"
              runbook_url: docs/runbook.md#ordersstuck
      - { alertname: InboxEventsUnhandled, eval_time: 8m, exp_alerts: [] }

  - name: overdue timeouts are counted once for all instances
    interval: 1m
    input_series:
      - { series: 'inbox_overdue_timeouts{service="a", instance="1"}', values: 0 4x4 0x5 }
      - { series: 'inbox_overdue_timeouts{service="a", instance="2"}', values: 0 4x4 0x5 }
    alert_rule_test:
      - { alertname: TimeoutsOverdue, eval_time: 2m, exp_alerts: [] }
      - alertname: TimeoutsOverdue
        eval_time: 3m
        exp_alerts:
          - exp_labels: { service: a, severity: warning }
            exp_annotations:
              summary: "a: 4 timeouts are overdue, and no instance takes them"
              runbook_url: docs/runbook.md#timeoutsoverdue
      - { alertname: TimeoutsOverdue, eval_time: 6m, exp_alerts: [] }

  - name: a wrong key in a running instance makes orders stuck, without any order
    interval: 1m
    input_series:
      - { series: 'gateway_wrong_key{service="payment-service"}', values: 0 1x6 0 }
    alert_rule_test:
      - alertname: OrdersStuck
        eval_time: 6m
        exp_alerts:
          - exp_labels: { service: payment-service, severity: critical }
            exp_annotations:
              summary: "payment-service: events from or to this service are stuck, so customers may have paid for orders that are pending or cancelled"
              runbook_url: docs/runbook.md#ordersstuck
      - { alertname: OrdersStuck, eval_time: 8m, exp_alerts: [] }

  - name: orders are not stuck because a subscription has a new name
    interval: 1m
    input_series:
      - { series: 'outbox_append_to_ack_seconds_count{service="order-service"}', values: 0+5x20 }
      - { series: 'inbox_deliveries_total{service="payment-service", consumer="payment-service-2"}', values: 0+5x20 }
    alert_rule_test:
      - { alertname: OrdersStuck, eval_time: 15m, exp_alerts: [] }

  - name: declines fire when they are both many and the majority
    interval: 1m
    input_series:
      - { series: 'outbox_appended_total{service="all", event_type="PaymentDeclined"}', values: 0 20x40 }
      - { series: 'outbox_appended_total{service="all", event_type="PaymentCaptured"}', values: 0x41 }
      - { series: 'outbox_appended_total{service="few", event_type="PaymentDeclined"}', values: 0 3x40 }
      - { series: 'outbox_appended_total{service="few", event_type="PaymentCaptured"}', values: 0x41 }
      - { series: 'outbox_appended_total{service="busy", event_type="PaymentDeclined"}', values: 0+10x41 }
      - { series: 'outbox_appended_total{service="busy", event_type="PaymentCaptured"}', values: 0+90x41 }
    alert_rule_test:
      - alertname: PaymentsDeclined
        eval_time: 5m
        exp_alerts:
          - exp_labels: { service: all, severity: critical }
            exp_annotations:
              summary: "all: 100% of the payments are declined"
              runbook_url: docs/runbook.md#paymentsdeclined
      - { alertname: PaymentsDeclined, eval_time: 35m, exp_alerts: [] }

  - name: an outage that parks many events is critical within five minutes, and a short one or a long gap is not
    interval: 1m
    input_series:
      - { series: 'inbox_parked_events{service="a", instance="1", reason="retry"}', values: 0 1400x10 }
      - { series: 'inbox_parked_events{service="a", instance="2", reason="retry"}', values: 0 1400x10 }
      - { series: 'inbox_parked_events{service="a", instance="1", reason="ready"}', values: 0 100x10 }
      - { series: 'inbox_parked_events{service="b", instance="1", reason="retry"}', values: 0 1500 1500 0x8 }
      - { series: 'inbox_parked_events{service="b", instance="1", reason="gap"}', values: 6000x10 }
    alert_rule_test:
      - { alertname: InboxBacklog, eval_time: 3m, exp_alerts: [] }
      - alertname: InboxBacklog
        eval_time: 4m
        exp_alerts:
          - exp_labels: { service: a, severity: critical }
            exp_annotations:
              summary: "a: 1500 parked events are waiting for their handler"
              runbook_url: docs/runbook.md#inboxbacklog

  - name: a missing event fires until it arrives
    interval: 1m
    input_series:
      - { series: 'inbox_gaps{service="a"}', values: 0 2 2 0 }
    alert_rule_test:
      - { alertname: InboxEventsMissing, eval_time: 1m, exp_alerts: [] }
      - alertname: InboxEventsMissing
        eval_time: 2m
        exp_alerts:
          - exp_labels: { service: a, severity: warning }
            exp_annotations:
              summary: "a: 2 events are waiting for an earlier event that has not arrived; run outboxctl status to see the missing event and how to repair the gap"
              runbook_url: docs/runbook.md#inboxeventsmissing
      - { alertname: InboxEventsMissing, eval_time: 3m, exp_alerts: [] }

  - name: events fire if they stay parked
    interval: 1m
    input_series:
      - { series: 'inbox_parked_events{service="a", reason="gap"}', values: 0 3x20 }
      - { series: 'inbox_parked_events{service="a", reason="retry"}', values: 5x10 0x20 }
    alert_rule_test:
      - { alertname: InboxEventsParked, eval_time: 15m, exp_alerts: [] }
      - alertname: InboxEventsParked
        eval_time: 16m
        exp_alerts:
          - exp_labels: { service: a, reason: gap, severity: warning }
            exp_annotations:
              summary: "a: 3 events are still parked (reason: gap)"
              runbook_url: docs/runbook.md#inboxeventsparked

  - name: a loss fires at once, once for all processes of a service, and for as long as the gauge has it
    interval: 1m
    input_series:
      - { series: 'data_loss_incidents{service="a", instance="1", kind="stream_truncated"}', values: 0 1 1 0 0 }
      - { series: 'data_loss_incidents{service="a", instance="2", kind="stream_truncated"}', values: 0 1 1 0 0 }
      - { series: 'data_loss_incidents{service="a", instance="1", kind="stream_purged"}', values: 0x5 }
    alert_rule_test:
      - { alertname: DataLossDetected, eval_time: 0m, exp_alerts: [] }
      - alertname: DataLossDetected
        eval_time: 1m
        exp_alerts:
          - exp_labels: { service: a, kind: stream_truncated, severity: critical }
            exp_annotations:
              summary: "a: acknowledged data was lost (stream_truncated)"
              runbook_url: docs/runbook.md#stream_truncated
      - { alertname: DataLossDetected, eval_time: 3m, exp_alerts: [] }

  - name: a process that waits because of a second database fires
    interval: 1m
    input_series:
      - { series: 'outbox_second_database{job="payment-service", instance="refused"}', values: 1x3 }
      - { series: 'outbox_second_database{job="payment-service", instance="admitted"}', values: 1 0 0 0 }
    alert_rule_test:
      - alertname: TaskDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: { job: payment-service, instance: refused, severity: critical }
            exp_annotations:
              summary: "payment-service at refused or one of its tasks is down"
              runbook_url: docs/runbook.md#taskdown

  - name: a stopped process, a stopped task and an unfinished startup fire
    interval: 1m
    input_series:
      - { series: 'up{job="order-service", instance="gone"}', values: 1 0 0 0 }
      - { series: 'process_task_up{job="order-service", instance="gone", task="gauges"}', values: 1 stale }
      - { series: 'up{job="payment-service", instance="lame"}', values: 1x3 }
      - { series: 'process_task_up{job="payment-service", instance="lame", task="gauges"}', values: 1x3 }
      - { series: 'process_task_up{job="payment-service", instance="lame", task="relay"}', values: 1 0 0 0 }
      - { series: 'up{job="order-relay", instance="waits"}', values: _ 1x2 }
      - { series: 'process_task_up{job="order-relay", instance="waits", task="admin"}', values: _ 1x2 }
      - { series: 'up{job="payment-relay", instance="well"}', values: 1x3 }
      - { series: 'process_task_up{job="payment-relay", instance="well", task="gauges"}', values: 1x3 }
      - { series: 'up{job="something-else", instance="not-ours"}', values: 0x3 }
    alert_rule_test:
      - { alertname: TaskDown, eval_time: 1m, exp_alerts: [] }
      - alertname: TaskDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: { job: order-service, instance: gone, severity: critical }
            exp_annotations:
              summary: "order-service at gone or one of its tasks is down"
              runbook_url: docs/runbook.md#taskdown
          - exp_labels: { job: payment-service, instance: lame, task: relay, severity: critical }
            exp_annotations:
              summary: "payment-service at lame or one of its tasks is down"
              runbook_url: docs/runbook.md#taskdown
          - exp_labels: { job: order-relay, instance: waits, severity: critical }
            exp_annotations:
              summary: "order-relay at waits or one of its tasks is down"
              runbook_url: docs/runbook.md#taskdown

  - name: a service without a ready instance fires for as long as the outage lasts
    interval: 1m
    input_series:
      # Both instances fail after minute 1, and restart in minute 7. One is ready again in minute 20.
      - { series: 'process_ready{namespace="live", service="a", job="a-service", instance="1"}', values: 1 1 0x4 stale 0x11 1 }
      - { series: 'process_ready{namespace="live", service="a", job="a-service", instance="2"}', values: 1 1 0x4 stale 0x12 }
      - { series: 'up{namespace="live", service="a", job="a-service", instance="1"}', values: 1x6 0 1x12 }
      - { series: 'up{namespace="live", service="a", job="a-service", instance="2"}', values: 1x6 0 1x12 }
      # Neither the relay nor another installation hides the outage.
      - { series: 'up{namespace="live", service="a", job="a-relay", instance="3"}', values: 1x20 }
      - { series: 'process_ready{namespace="staging", service="a", job="a-service", instance="4"}', values: 1x20 }
    alert_rule_test:
      - { alertname: ServiceUnready, eval_time: 3m, exp_alerts: [] }
      - alertname: ServiceUnready
        eval_time: 4m
        exp_alerts: &unready
          - exp_labels: { namespace: live, service: a, severity: critical }
            exp_annotations:
              summary: "a has no ready instance"
              runbook_url: docs/runbook.md#serviceunready
      - { alertname: ServiceUnready, eval_time: 8m, exp_alerts: *unready }
      - { alertname: ServiceUnready, eval_time: 19m, exp_alerts: *unready }
      - { alertname: ServiceUnready, eval_time: 20m, exp_alerts: [] }

  - name: a rolling deploy, a halted rollout and a short failover leave a service ready enough
    interval: 1m
    input_series:
      - { series: 'process_ready{service="rolling", job="a-service", instance="old"}', values: 1 1 1 0 stale }
      - { series: 'process_ready{service="rolling", job="a-service", instance="new"}', values: 0 0 0 1x7 }
      - { series: 'up{service="rolling", job="a-service", instance="new"}', values: 1x10 }
      - { series: 'process_ready{service="halted", job="a-service", instance="old"}', values: 1x10 }
      - { series: 'process_ready{service="halted", job="a-service", instance="new"}', values: 0x10 }
      - { series: 'up{service="halted", job="a-service", instance="new"}', values: 1x10 }
      - { series: 'process_ready{service="failover", job="a-service", instance="1"}', values: 1 0 0 1x7 }
      - { series: 'up{service="failover", job="a-service", instance="1"}', values: 1x10 }
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="ServiceUnready", alertstate="firing"}[10m])
        eval_time: 10m
        exp_samples: []

  - name: a service that is scaled to zero is absent, and not unready
    interval: 1m
    input_series:
      # The last scrape sees the instance during its drain.
      - { series: 'process_ready{service="shop-service", job="shop-service", instance="1"}', values: 1 1 0 stale }
      - { series: 'up{service="shop-service", job="shop-service", instance="1"}', values: 1 1 1 stale }
    promql_expr_test:
      - expr: group by (alertname) (count_over_time(ALERTS{alertname=~"Service.+", job=~"shop-service|", alertstate="firing"}[10m]))
        eval_time: 10m
        exp_samples: [{ labels: '{alertname="ServiceAbsent"}', value: 1 }]

  - name: the first server errors of a new instance fire, and so does one error among few requests
    interval: 1m
    input_series:
      # 30 requests fail between two scrapes.
      - { series: 'http_responses_total{service="burst", outcome="server_error"}', values: 0x5 30x10 }
      - { series: 'http_responses_total{service="burst", outcome="other"}', values: 0x16 }
      - { series: 'http_responses_total{service="quiet", outcome="server_error"}', values: 0x5 1x10 }
      - { series: 'http_responses_total{service="quiet", outcome="other"}', values: 0+10x16 }
      # One error among 10,000 requests.
      - { series: 'http_responses_total{service="busy", outcome="server_error"}', values: 1x5 2x10 }
      - { series: 'http_responses_total{service="busy", outcome="other"}', values: 0+2000x16 }
    promql_expr_test:
      - expr: group by (service) (count_over_time(ALERTS{alertname="RequestsFailing", alertstate="firing"}[16m]))
        eval_time: 16m
        exp_samples:
          - { labels: '{service="burst"}', value: 1 }
          - { labels: '{service="quiet"}', value: 1 }
    alert_rule_test:
      - { alertname: RequestsFailing, eval_time: 7m, exp_alerts: [] }
      - { alertname: RequestsFailing, eval_time: 12m, exp_alerts: [] }

  - name: server errors fire with their share of all requests, and client errors do not fire
    interval: 1m
    input_series:
      - { series: 'http_responses_total{service="a", instance="1", outcome="server_error"}', values: 0+60x10 }
      - { series: 'http_responses_total{service="a", instance="2", outcome="other"}', values: 0+60x10 }
      # Every request to this service gets 422.
      - { series: 'http_request_duration_seconds_count{service="b", status="422"}', values: 0+60x10 }
      - { series: 'http_responses_total{service="b", outcome="other"}', values: 0+60x10 }
      - { series: 'http_responses_total{service="b", outcome="server_error"}', values: 0x10 }
    alert_rule_test:
      - { alertname: RequestsFailing, eval_time: 2m, exp_alerts: [] }
      - alertname: RequestsFailing
        eval_time: 6m
        exp_alerts:
          - exp_labels: { service: a, severity: critical }
            exp_annotations:
              summary: "a: 50% of the requests fail with a server error"
              runbook_url: docs/runbook.md#requestsfailing

  - name: CDC fires only if no relay reads the WAL
    interval: 1m
    input_series:
      - { series: 'outbox_wal_active{service="a", instance="1"}', values: 0x20 }
      - { series: 'outbox_wal_active{service="a", instance="2"}', values: 1 1 0x18 }
      - { series: 'outbox_wal_active{service="b", instance="1"}', values: 0x20 }
      - { series: 'outbox_wal_active{service="b", instance="2"}', values: 1x20 }
    alert_rule_test:
      - { alertname: CdcReaderDown, eval_time: 6m, exp_alerts: [] }
      - alertname: CdcReaderDown
        eval_time: 7m
        exp_alerts:
          - exp_labels: { service: a, severity: warning }
            exp_annotations:
              summary: "a: no relay can read the write-ahead log, so all of them poll"
              runbook_url: docs/runbook.md#cdcreaderdown

  - name: a service without any instance fires, whether it has vanished or has never started
    interval: 1m
    input_series:
      - { series: 'up{job="order-service", instance="old"}', values: 1 1 stale }
      - { series: 'up{job="order-service", instance="new"}', values: _ _ 1x20 }
      - { series: 'up{job="shop-service", instance="last"}', values: 1x5 stale }
    alert_rule_test:
      - { alertname: ServiceAbsent, eval_time: 1m, exp_alerts: [] }
      - alertname: ServiceAbsent
        eval_time: 10m
        exp_alerts:
          - exp_labels: { job: payment-service, severity: critical }
            exp_annotations:
              summary: "payment-service has no instance"
              runbook_url: docs/runbook.md#serviceabsent
          - exp_labels: { job: shop-service, severity: critical }
            exp_annotations:
              summary: "shop-service has no instance"
              runbook_url: docs/runbook.md#serviceabsent

  # Two installations under one Prometheus. Each fault must fire as it would without the healthy installation.
  - name: a relay that stalls fires beside a healthy installation
    interval: 1m
    input_series:
      - { series: 'outbox_append_to_ack_seconds_count{namespace="faulty", service="order-service"}', values: 7x25 }
      - { series: 'outbox_oldest_unpublished_age_seconds{namespace="faulty", service="order-service"}', values: 0+60x25 }
      - { series: 'outbox_append_to_ack_seconds_count{namespace="healthy", service="order-service"}', values: 0+5x25 }
      - { series: 'outbox_oldest_unpublished_age_seconds{namespace="healthy", service="order-service"}', values: 0x25 }
    alert_rule_test:
      - alertname: OutboxEventsLate
        eval_time: 25m
        exp_alerts:
          - exp_labels: { namespace: faulty, service: order-service, severity: critical }
            exp_annotations:
              summary: "order-service: the oldest event has waited 25m 0s to be published"
              runbook_url: docs/runbook.md#outboxeventslate
      - alertname: OutboxNotPublishing
        eval_time: 25m
        exp_alerts:
          - exp_labels: { namespace: faulty, service: order-service, severity: critical }
            exp_annotations:
              summary: "order-service: events are waiting, and no relay publishes them"
              runbook_url: docs/runbook.md#outboxnotpublishing

  - name: a consumer that hangs fires beside a healthy installation
    interval: 1m
    input_series:
      - { series: 'inbox_deliveries_total{namespace="healthy", service="payment-service", consumer="payment-service"}', values: 0+5x25 }
      - { series: 'inbox_deliveries_total{namespace="faulty", service="payment-service", consumer="payment-service"}', values: 7x25 }
      - { series: 'inbox_consumer_pending_messages{namespace="faulty", service="payment-service", consumer="payment-service"}', values: 0+5x25 }
      - { series: 'inbox_consumer_ack_pending_messages{namespace="faulty", service="payment-service", consumer="payment-service"}', values: 0x25 }
      - { series: 'inbox_consumer_pending_messages{namespace="healthy", service="payment-service", consumer="payment-service"}', values: 0x25 }
      - { series: 'inbox_consumer_ack_pending_messages{namespace="healthy", service="payment-service", consumer="payment-service"}', values: 0x25 }
    alert_rule_test:
      - alertname: InboxNotConsuming
        eval_time: 25m
        exp_alerts:
          - exp_labels: { namespace: faulty, service: payment-service, consumer: payment-service, severity: critical }
            exp_annotations:
              summary: "payment-service: 125 messages are waiting, but payment-service is not handling any"
              runbook_url: docs/runbook.md#inboxnotconsuming

  - name: a service without a pod fires beside a healthy installation
    interval: 1m
    input_series:
      - { series: 'up{namespace="faulty", job="order-service"}', values: 1x25 }
      - { series: 'up{namespace="faulty", job="payment-service"}', values: 1 1 stale }
      - { series: 'up{namespace="healthy", job="order-service"}', values: 1x25 }
      - { series: 'up{namespace="healthy", job="payment-service"}', values: 1x25 }
    alert_rule_test:
      - alertname: ServiceAbsent
        eval_time: 25m
        exp_alerts:
          - exp_labels: { namespace: faulty, job: payment-service, severity: critical }
            exp_annotations:
              summary: "payment-service has no instance"
              runbook_url: docs/runbook.md#serviceabsent

  - name: declines fire beside a larger, healthy installation
    interval: 1m
    input_series:
      - { series: 'outbox_appended_total{namespace="faulty", service="payment-service", event_type="PaymentDeclined"}', values: 0+5x25 }
      - { series: 'outbox_appended_total{namespace="faulty", service="payment-service", event_type="PaymentCaptured"}', values: 0x25 }
      - { series: 'outbox_appended_total{namespace="healthy", service="payment-service", event_type="PaymentDeclined"}', values: 0x25 }
      - { series: 'outbox_appended_total{namespace="healthy", service="payment-service", event_type="PaymentCaptured"}', values: 0+50x25 }
    alert_rule_test:
      - alertname: PaymentsDeclined
        eval_time: 25m
        exp_alerts:
          - exp_labels: { namespace: faulty, service: payment-service, severity: critical }
            exp_annotations:
              summary: "payment-service: 100% of the payments are declined"
              runbook_url: docs/runbook.md#paymentsdeclined

  # The runs begin after 0, 60 and 120 minutes, and take five minutes each. In `shop`, the second run fails.
  - name: an audit that has failed fires until a run succeeds, also beside a healthy installation
    interval: 1m
    input_series:
      - { series: 'kube_cronjob_created{namespace="shop", cronjob="a-outbox-audit"}', values: 0x140 }
      - { series: 'kube_cronjob_status_last_schedule_time{namespace="shop", cronjob="a-outbox-audit"}', values: 0x59 3600x59 7200x20 }
      - { series: 'kube_cronjob_status_active{namespace="shop", cronjob="a-outbox-audit"}', values: 1x4 0x54 1x4 0x54 1x4 0x15 }
      - { series: 'kube_cronjob_status_last_successful_time{namespace="shop", cronjob="a-outbox-audit"}', values: _x5 300x119 7500x15 }
      - { series: 'kube_cronjob_created{namespace="staging", cronjob="a-outbox-audit"}', values: 0x140 }
      - { series: 'kube_cronjob_status_last_schedule_time{namespace="staging", cronjob="a-outbox-audit"}', values: 0x59 3600x59 7200x20 }
      - { series: 'kube_cronjob_status_active{namespace="staging", cronjob="a-outbox-audit"}', values: 1x4 0x54 1x4 0x54 1x4 0x15 }
      - { series: 'kube_cronjob_status_last_successful_time{namespace="staging", cronjob="a-outbox-audit"}', values: _x5 300x59 3900x59 7500x15 }
    alert_rule_test:
      - { alertname: OutboxAuditFailing, eval_time: 4m, exp_alerts: [] }
      - { alertname: OutboxAuditFailing, eval_time: 64m, exp_alerts: [] }
      - alertname: OutboxAuditFailing
        eval_time: 68m
        exp_alerts:
          - exp_labels: { namespace: shop, cronjob: a-outbox-audit, service: a-service, severity: critical }
            exp_annotations:
              summary: "a-service: the scheduled audit has found lost events, has failed, or does not run"
              runbook_url: docs/runbook.md#outboxauditfailing
      - alertname: OutboxAuditFailing
        eval_time: 123m
        exp_alerts:
          - exp_labels: { namespace: shop, cronjob: a-outbox-audit, service: a-service, severity: critical }
            exp_annotations:
              summary: "a-service: the scheduled audit has found lost events, has failed, or does not run"
              runbook_url: docs/runbook.md#outboxauditfailing
      - { alertname: OutboxAuditFailing, eval_time: 126m, exp_alerts: [] }

  - name: an audit that never runs or no longer runs fires, but not after a fresh install
    interval: 1m
    input_series:
      - { series: 'kube_cronjob_created{namespace="shop", cronjob="never-outbox-audit"}', values: 0x100 }
      - { series: 'kube_cronjob_created{namespace="shop", cronjob="suspended-outbox-audit"}', values: 0x100 }
      - { series: 'kube_cronjob_status_last_schedule_time{namespace="shop", cronjob="suspended-outbox-audit"}', values: 0x100 }
      - { series: 'kube_cronjob_status_last_successful_time{namespace="shop", cronjob="suspended-outbox-audit"}', values: 10x100 }
      - { series: 'kube_cronjob_created{namespace="shop", cronjob="security-audit"}', values: 0x100 }
    alert_rule_test:
      - { alertname: OutboxAuditFailing, eval_time: 89m, exp_alerts: [] }
      - alertname: OutboxAuditFailing
        eval_time: 95m
        exp_alerts:
          - exp_labels: { namespace: shop, cronjob: never-outbox-audit, service: never-service, severity: critical }
            exp_annotations:
              summary: "never-service: the scheduled audit has found lost events, has failed, or does not run"
              runbook_url: docs/runbook.md#outboxauditfailing
          - exp_labels: { namespace: shop, cronjob: suspended-outbox-audit, service: suspended-service, severity: critical }
            exp_annotations:
              summary: "suspended-service: the scheduled audit has found lost events, has failed, or does not run"
              runbook_url: docs/runbook.md#outboxauditfailing

  # The test begins at the time 0, so -90000 is 25 hours earlier.
  - name: the payment audit fires if its first run fails, or if none succeeds for 26 hours
    interval: 1m
    input_series:
      - { series: 'kube_cronjob_created{namespace="failed", cronjob="payment-audit"}', values: 0x70 }
      - { series: 'kube_cronjob_status_last_schedule_time{namespace="failed", cronjob="payment-audit"}', values: _x10 600x60 }
      - { series: 'kube_cronjob_status_active{namespace="failed", cronjob="payment-audit"}', values: 0x9 1x9 0x50 }
      - { series: 'kube_cronjob_created{namespace="never", cronjob="payment-audit"}', values: -90000x70 }
      - { series: 'kube_cronjob_created{namespace="healthy", cronjob="payment-audit"}', values: -900000x70 }
      - { series: 'kube_cronjob_status_last_schedule_time{namespace="healthy", cronjob="payment-audit"}', values: -3600x70 }
      - { series: 'kube_cronjob_status_last_successful_time{namespace="healthy", cronjob="payment-audit"}', values: -3000x70 }
    alert_rule_test:
      - { alertname: PaymentAuditFailing, eval_time: 19m, exp_alerts: [] }
      - alertname: PaymentAuditFailing
        eval_time: 23m
        exp_alerts:
          - exp_labels: { namespace: failed, cronjob: payment-audit, service: payment-service, severity: critical }
            exp_annotations:
              summary: "payment-service: the nightly audit has found charges that differ from their payments, has failed, or does not run"
              runbook_url: docs/runbook.md#paymentauditfailing
      - alertname: PaymentAuditFailing
        eval_time: 59m
        exp_alerts:
          - exp_labels: { namespace: failed, cronjob: payment-audit, service: payment-service, severity: critical }
            exp_annotations:
              summary: "payment-service: the nightly audit has found charges that differ from their payments, has failed, or does not run"
              runbook_url: docs/runbook.md#paymentauditfailing
      - alertname: PaymentAuditFailing
        eval_time: 65m
        exp_alerts:
          - exp_labels: { namespace: failed, cronjob: payment-audit, service: payment-service, severity: critical }
            exp_annotations:
              summary: "payment-service: the nightly audit has found charges that differ from their payments, has failed, or does not run"
              runbook_url: docs/runbook.md#paymentauditfailing
          - exp_labels: { namespace: never, cronjob: payment-audit, service: payment-service, severity: critical }
            exp_annotations:
              summary: "payment-service: the nightly audit has found charges that differ from their payments, has failed, or does not run"
              runbook_url: docs/runbook.md#paymentauditfailing
      - { alertname: OutboxAuditFailing, eval_time: 65m, exp_alerts: [] }

  # The run at 10m fails, and the scrape at 30m fails. The run at 70m fails too, and a run by hand succeeds at 85m.
  - name: after a fresh install, a failed audit fires through a failed scrape and through the next run, until a run succeeds
    interval: 1m
    input_series:
      - { series: 'kube_cronjob_created{namespace="shop", cronjob="a-outbox-audit"}', values: 0x29 stale 0x59 }
      - { series: 'kube_cronjob_status_last_schedule_time{namespace="shop", cronjob="a-outbox-audit"}', values: _x10 600x19 stale 600x38 4200x20 }
      - { series: 'kube_cronjob_status_active{namespace="shop", cronjob="a-outbox-audit"}', values: 0x9 1x4 0x14 stale 0x38 1x4 0x7 1x1 0x5 }
      - { series: 'kube_cronjob_status_last_successful_time{namespace="shop", cronjob="a-outbox-audit"}', values: _x85 5100x5 }
      - { series: 'kube_cronjob_created{namespace="shop", cronjob="payment-audit"}', values: 0x29 stale 0x59 }
      - { series: 'kube_cronjob_status_last_schedule_time{namespace="shop", cronjob="payment-audit"}', values: _x10 600x19 stale 600x38 4200x20 }
      - { series: 'kube_cronjob_status_active{namespace="shop", cronjob="payment-audit"}', values: 0x9 1x4 0x14 stale 0x38 1x4 0x7 1x1 0x5 }
      - { series: 'kube_cronjob_status_last_successful_time{namespace="shop", cronjob="payment-audit"}', values: _x85 5100x5 }
    alert_rule_test:
      - { alertname: OutboxAuditFailing, eval_time: 14m, exp_alerts: [] }
      - alertname: OutboxAuditFailing
        eval_time: 18m
        exp_alerts: &outbox_audit
          - exp_labels: { namespace: shop, cronjob: a-outbox-audit, service: a-service, severity: critical }
            exp_annotations:
              summary: "a-service: the scheduled audit has found lost events, has failed, or does not run"
              runbook_url: docs/runbook.md#outboxauditfailing
      - { alertname: OutboxAuditFailing, eval_time: 31m, exp_alerts: *outbox_audit }
      - { alertname: OutboxAuditFailing, eval_time: 73m, exp_alerts: *outbox_audit }
      - { alertname: OutboxAuditFailing, eval_time: 84m, exp_alerts: *outbox_audit }
      - { alertname: OutboxAuditFailing, eval_time: 86m, exp_alerts: [] }
      - { alertname: PaymentAuditFailing, eval_time: 14m, exp_alerts: [] }
      - alertname: PaymentAuditFailing
        eval_time: 18m
        exp_alerts: &payment_audit
          - exp_labels: { namespace: shop, cronjob: payment-audit, service: payment-service, severity: critical }
            exp_annotations:
              summary: "payment-service: the nightly audit has found charges that differ from their payments, has failed, or does not run"
              runbook_url: docs/runbook.md#paymentauditfailing
      - { alertname: PaymentAuditFailing, eval_time: 31m, exp_alerts: *payment_audit }
      - { alertname: PaymentAuditFailing, eval_time: 73m, exp_alerts: *payment_audit }
      - { alertname: PaymentAuditFailing, eval_time: 84m, exp_alerts: *payment_audit }
      - { alertname: PaymentAuditFailing, eval_time: 86m, exp_alerts: [] }

  - name: no audit fires where there is no Kubernetes
    interval: 1m
    input_series:
      - { series: 'up{job="payment-service"}', values: 1x100 }
    alert_rule_test:
      - { alertname: OutboxAuditFailing, eval_time: 100m, exp_alerts: [] }
      - { alertname: PaymentAuditFailing, eval_time: 100m, exp_alerts: [] }
