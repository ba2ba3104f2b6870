-- The service knows only when it has stored the gateway's answer, and not when the gateway has acted.
CREATE OR REPLACE FUNCTION outboxctl_timeline(event_ids uuid[])
RETURNS TABLE (event_id uuid, at timestamptz, actor text, description text)
LANGUAGE sql STABLE AS $$
    SELECT id, updated_at, 'payment gateway',
           CASE status WHEN 'pending' THEN 'had not decided yet: charge ' || charge_id
                       WHEN 'declined' THEN 'declined by this time: ' || reason
                       WHEN 'captured' THEN 'took the money by this time: charge ' || charge_id
                       WHEN 'refund_pending' THEN 'began a refund by this time: charge ' || charge_id
                       ELSE 'returned the money by this time: charge ' || charge_id END
    FROM payments
    WHERE id = ANY (event_ids)
    UNION ALL
    SELECT payment_id, created_at, 'payment gateway',
           'may have been asked for the money since, and no result is stored: the customer may have been charged'
    FROM charge_intents
    WHERE payment_id = ANY (event_ids)
    UNION ALL
    SELECT id, written_off_at, 'payment gateway', 'the charge is written off: an operator has taken over returning the money'
    FROM (SELECT id, written_off_at FROM payments UNION ALL SELECT payment_id, closed_at FROM charge_intents) AS charges
    WHERE id = ANY (event_ids) AND written_off_at IS NOT NULL
$$;

-- The line of a dead letter stays after a discard, so it names the next step for that case too.
CREATE OR REPLACE FUNCTION outboxctl_problems() RETURNS TABLE (payment_id uuid, problem text)
LANGUAGE sql STABLE AS $$
    SELECT payment_id,
           format('charge %s of %s minor units of %s for order %s has no payment and is not refunded: its event became a dead letter. Retry the event, or if it is discarded, follow docs/rare/refunds.md#the-orders-event-is-a-dead-letter',
                  payment_id, amount, currency, order_id)
    FROM charge_intents
    WHERE closed_at IS NULL AND is_dead_letter
    UNION ALL
    SELECT id,
           format('payment %s of %s minor units of %s for order %s is not refunded: %s', id, amount, currency, order_id,
                  coalesce(refund_error, CASE status WHEN 'refund_pending' THEN 'the refund is pending' END, 'no outcome yet'))
    FROM payments
    WHERE refund_requested_at IS NOT NULL AND (refund_error IS NOT NULL OR status NOT IN ('declined', 'refunded'))
      AND written_off_at IS NULL
      -- A gateway accepts a refund within seconds, but a bank takes days to complete a refund, or a
      -- charge that can no longer be cancelled. Nobody can speed that up. An open dispute is looked up
      -- every ten minutes, so it holds the alert back only while the gateway keeps showing it.
      AND (refund_error IS NOT NULL OR greatest(refund_requested_at, disputed_at + interval '1 hour')
           < now() - CASE status WHEN 'captured' THEN interval '5 minutes' ELSE interval '14 days' END)
    UNION ALL
    -- A failed call to the gateway is retried without end, and stores nothing. So if the customer has
    -- paid and every look-up gets 403, only the time that passes shows that a person must act.
    SELECT id,
           format('charge %s of %s minor units of %s for order %s has no known outcome: no answer from the gateway for an hour',
                  id, amount, currency, order_id)
    FROM (
        SELECT id, amount, currency, order_id, checked_at AS since FROM payments
        WHERE status = 'pending' AND refund_error IS NULL AND written_off_at IS NULL
        UNION ALL
        SELECT payment_id, amount, currency, order_id, created_at FROM charge_intents
        WHERE abandoned_at IS NULL AND NOT is_dead_letter
    ) AS unsettled
    WHERE since < now() - interval '1 hour'
$$;
