-- From this release on, a charge intent has these states:
--
--     open --(the payment is stored)--> deleted
--     open --(the event is discarded, or is a dead letter at the deadline)--> abandoned
--     abandoned --(the gateway holds no money)--> closed
--
-- An abandoned intent never opens again, so an order is never charged a second time. The row of a
-- closed intent stays, as the only record of a charge that has no payment. If an operator has closed
-- the intent by hand, the row still has its last_error.
--
-- Version 0.1.0 may still run beside this release, so everything that only 0.1.0 uses stays for now:
-- the columns closed_charges and is_refund_pending, the table database_epochs, and the functions
-- epoch_first_seen_at and capture_is_published.

ALTER TABLE charge_intents
    -- When the order was placed. PAYMENT_DEADLINE counts from this time. NULL in the rows of 0.1.0.
    ADD COLUMN ordered_at          timestamptz,
    -- The event is a dead letter, so the gateway may hold money for an order that is not paid.
    ADD COLUMN is_dead_letter      boolean NOT NULL DEFAULT false,
    -- The intent is abandoned, and has the timeout that returns its money.
    ADD COLUMN is_refund_scheduled boolean NOT NULL DEFAULT false;

ALTER TABLE payments
    -- As in charge_intents.
    ADD COLUMN ordered_at     timestamptz,
    -- An operator has taken the refund over: see ChargesNotRefunded in the runbook. From then on the
    -- service requests no refund for this payment, and no longer reports one as missing.
    ADD COLUMN written_off_at timestamptz;

-- Money that the gateway may hold for an order that is not paid. `outboxctl status` and
-- `payment-service audit` report these rows, and the gauge gateway_unrefunded_charges counts them.
CREATE OR REPLACE FUNCTION outboxctl_problems() RETURNS TABLE (payment_id uuid, problem text)
LANGUAGE sql STABLE AS $$
    SELECT payment_id,
           format('charge %s of %s %s for order %s has no payment and is not refunded: %s',
                  payment_id, amount, currency, order_id,
                  coalesce(last_error, CASE WHEN abandoned_at IS NULL THEN 'its event is a dead letter' END, 'no outcome yet'))
    FROM charge_intents
    WHERE closed_at IS NULL
      AND (is_dead_letter OR last_error IS NOT NULL OR abandoned_at < now() - interval '5 minutes')
    UNION ALL
    SELECT id,
           format('payment %s of %s %s for order %s is not refunded: %s', id, amount, currency, order_id,
                  coalesce(refund_error, CASE status WHEN 'refund_pending' THEN 'the refund is pending' END, 'no outcome yet'))
    FROM payments
    WHERE refund_requested_at IS NOT NULL AND (refund_error IS NOT NULL OR status NOT IN ('declined', 'refunded'))
      AND written_off_at IS NULL
      -- A gateway accepts a refund within seconds, but a bank takes days to complete it.
      AND (refund_error IS NOT NULL OR refund_requested_at
           < now() - CASE status WHEN 'refund_pending' THEN interval '14 days' ELSE interval '5 minutes' END)
$$;
