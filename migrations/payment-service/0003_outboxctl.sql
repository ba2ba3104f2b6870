-- `outboxctl audit` compares this table with the outbox.
CREATE FUNCTION outboxctl_aggregates()
RETURNS TABLE (table_name text, aggregate_type text, each_event_once boolean, unique_column text)
LANGUAGE sql AS $$ VALUES ('payments', 'payment', true, 'order_id') $$;

-- Money that must go back, and whose refund has failed or is overdue. `outboxctl status` and
-- `payment-service audit` report these, and the gauge gateway_unrefunded_charges counts them.
CREATE FUNCTION outboxctl_problems() RETURNS TABLE (payment_id uuid, problem text)
LANGUAGE sql STABLE AS $$
    SELECT payment_id,
           format('charge %s of %s %s for order %s has no payment and is not refunded: %s',
                  payment_id, amount, currency, order_id,
                  coalesce(last_error, CASE WHEN is_refund_pending THEN 'the refund is pending' END, 'no outcome yet'))
    FROM charge_intents
    WHERE abandoned_at IS NOT NULL AND closed_at IS NULL
      AND (last_error IS NOT NULL OR abandoned_at < now() - interval '5 minutes')
    UNION ALL
    SELECT id,
           format('payment %s of %s %s for order %s is not refunded: %s', id, amount, currency, order_id,
                  coalesce(refund_error, CASE status WHEN 'refund_pending' THEN 'the refund is pending' END, 'no outcome yet'))
    FROM payments
    WHERE refund_requested_at IS NOT NULL AND (refund_error IS NOT NULL OR status NOT IN ('declined', 'refunded'))
      -- A gateway accepts a refund within seconds, but a bank takes days to complete it.
      AND (refund_error IS NOT NULL OR refund_requested_at
           < now() - CASE status WHEN 'refund_pending' THEN interval '14 days' ELSE interval '5 minutes' END)
$$;

-- The gateway's steps in the web UI's timeline. A payment has the id of the event that requested
-- it.
CREATE FUNCTION outboxctl_timeline(event_ids uuid[])
RETURNS TABLE (event_id uuid, at timestamptz, actor text, description text)
LANGUAGE sql STABLE AS $$
    SELECT id, CASE WHEN status IN ('refund_pending', 'refunded') THEN created_at ELSE updated_at END, 'payment gateway',
           CASE status WHEN 'pending' THEN 'pending: charge ' || charge_id
                       WHEN 'declined' THEN 'declined: ' || reason
                       ELSE 'took the money: charge ' || charge_id END
    FROM payments
    WHERE id = ANY (event_ids)
    UNION ALL
    SELECT id, updated_at, 'payment gateway',
           CASE status WHEN 'refunded' THEN 'returned' ELSE 'is returning' END || ' the money of charge ' || charge_id
    FROM payments
    WHERE id = ANY (event_ids) AND status IN ('refund_pending', 'refunded')
    UNION ALL
    SELECT payment_id, coalesce(abandoned_at, requested_at), 'payment gateway',
           CASE WHEN abandoned_at IS NULL THEN 'asked for the money, no answer yet'
                ELSE 'may hold money without a payment, not refunded: ' || coalesce(last_error, 'no outcome yet') END
    FROM charge_intents
    WHERE payment_id = ANY (event_ids) AND closed_at IS NULL
$$;
