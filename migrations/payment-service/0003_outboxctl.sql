-- `outboxctl audit` compares this table with the outbox.
CREATE FUNCTION outboxctl_aggregates()
RETURNS TABLE (table_name text, aggregate_type text, each_event_once boolean, unique_column text)
LANGUAGE sql AS $$ VALUES ('payments', 'payment', true, 'order_id') $$;

-- `outboxctl status` reports these. A refund takes seconds, unless the gateway refuses it.
CREATE FUNCTION outboxctl_problems() RETURNS TABLE (payment_id uuid, problem text)
LANGUAGE sql STABLE AS $$
    SELECT payment_id,
           format('charge %s of %s %s for order %s has no payment and is not refunded: %s',
                  payment_id, amount, currency, order_id, coalesce(last_error, 'payment-service has not tried yet'))
    FROM charge_intents
    WHERE abandoned_at IS NOT NULL AND refunded_at IS NULL
      AND (last_error IS NOT NULL OR abandoned_at < now() - interval '1 minute')
    ORDER BY abandoned_at
$$;

-- The gateway's steps in the web UI's timeline. A payment has the id of the event that requested it.
CREATE FUNCTION outboxctl_timeline(event_ids uuid[])
RETURNS TABLE (event_id uuid, at timestamptz, actor text, description text)
LANGUAGE sql STABLE AS $$
    SELECT id, created_at, 'payment gateway',
           CASE WHEN charge_id IS NULL THEN 'declined: ' || reason ELSE 'took the money: charge ' || charge_id END
    FROM payments
    WHERE id = ANY (event_ids)
    UNION ALL
    SELECT id, updated_at, 'payment gateway', 'returned the money of charge ' || charge_id
    FROM payments
    WHERE id = ANY (event_ids) AND status = 'refunded'
    UNION ALL
    SELECT payment_id, coalesce(abandoned_at, requested_at), 'payment gateway',
           CASE WHEN abandoned_at IS NULL THEN 'asked for the money, no answer yet'
                ELSE 'may hold money without a payment, not refunded: ' || coalesce(last_error, 'not tried yet') END
    FROM charge_intents
    WHERE payment_id = ANY (event_ids) AND refunded_at IS NULL
$$;
