-- Gives the rows of the first releases a form that the present code writes too.

UPDATE payments SET ordered_at = created_at WHERE ordered_at IS NULL;
UPDATE charge_intents SET ordered_at = least(created_at, requested_at) WHERE ordered_at IS NULL;

-- Such an intent was closed because the gateway held no money, and only waited for retention.
DELETE FROM charge_intents WHERE closed_at IS NOT NULL AND last_error IS NULL;

-- An intent that was abandoned but not closed may still hold money, like that of a dead letter. It stays
-- abandoned, because a refund may be on its way, and the charge must then not pay for the order.
UPDATE charge_intents SET is_dead_letter = true WHERE abandoned_at IS NOT NULL AND closed_at IS NULL;

-- A database that has no gateway on record, and has only ever used the sandbox.
INSERT INTO accepted_gateways (fingerprint, is_sandbox, prepares_charges)
SELECT 'sandbox', true, false
WHERE NOT EXISTS (SELECT FROM accepted_gateways) AND EXISTS (SELECT FROM payments WHERE charge_id LIKE 'sandbox-%')
  AND NOT EXISTS (SELECT FROM payments WHERE charge_id NOT LIKE 'sandbox-%')
  AND NOT EXISTS (SELECT FROM charge_intents WHERE is_repeat AND closed_at IS NULL);

CREATE OR REPLACE FUNCTION take_intent(id uuid) RETURNS TABLE (charge_id text, is_abandoned boolean, written_off_at timestamptz)
LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
BEGIN
    RETURN QUERY
    DELETE FROM charge_intents AS intent WHERE payment_id = id
    RETURNING intent.charge_id, abandoned_at IS NOT NULL, closed_at;
END $$;

CREATE OR REPLACE FUNCTION outboxctl_problems() RETURNS TABLE (payment_id uuid, problem text)
LANGUAGE sql STABLE AS $$
    SELECT payment_id,
           format('charge %s of %s minor units of %s for order %s has no payment and is not refunded: its event became a dead letter',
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

-- This comes last, because it locks the table until the commit. NOT NULL would also scan it.
ALTER TABLE payments ALTER ordered_at SET DEFAULT now();
