-- From this release on, a charge intent has these states:
--
--     open --(the payment is stored)--> deleted
--     open --(an operator writes it off: abandoned_at and closed_at)--> closed
--     closed --(an operator retries the event, which declines the order)--> deleted
--
-- The previous release may still run beside this one. It refunds the charge of a dead letter by
-- itself, for which it needs the column is_refund_scheduled, and sets abandoned_at before closed_at.

ALTER TABLE charge_intents ADD COLUMN created_at timestamptz NOT NULL DEFAULT now();

-- When a check of the pending payment last succeeded. A check is due at least every ten minutes.
ALTER TABLE payments ADD COLUMN checked_at timestamptz NOT NULL DEFAULT now();

CREATE INDEX payments_pending ON payments (checked_at) WHERE status = 'pending';

-- Money that the gateway may hold for an order that is not paid. `outboxctl status` and
-- `payment-service audit` report these rows, and the gauge gateway_unrefunded_charges counts them.
CREATE OR REPLACE FUNCTION outboxctl_problems() RETURNS TABLE (payment_id uuid, problem text)
LANGUAGE sql STABLE AS $$
    SELECT payment_id,
           format('charge %s of %s %s for order %s has no payment and is not refunded: its event became a dead letter',
                  payment_id, amount, currency, order_id)
    FROM charge_intents
    WHERE closed_at IS NULL AND (is_dead_letter OR abandoned_at IS NOT NULL)
    UNION ALL
    SELECT id,
           format('payment %s of %s %s for order %s is not refunded: %s', id, amount, currency, order_id,
                  coalesce(refund_error, CASE status WHEN 'refund_pending' THEN 'the refund is pending' END, 'no outcome yet'))
    FROM payments
    WHERE refund_requested_at IS NOT NULL AND (refund_error IS NOT NULL OR status NOT IN ('declined', 'refunded'))
      AND written_off_at IS NULL
      -- A gateway accepts a refund within seconds, but a bank takes days to complete a refund, or a
      -- charge that can no longer be cancelled. Nobody can speed that up.
      AND (refund_error IS NOT NULL OR refund_requested_at
           < now() - CASE status WHEN 'captured' THEN interval '5 minutes' ELSE interval '14 days' END)
    UNION ALL
    -- A failed call to the gateway is retried without end, and stores nothing. So if the customer has
    -- paid and every look-up gets 403, only the time that passes shows that a person must act.
    SELECT id,
           format('charge %s of %s %s for order %s has no known outcome: no answer from the gateway for an hour',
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
