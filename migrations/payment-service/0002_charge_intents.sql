-- Money that the gateway may have taken and that belongs to no payment yet. The row is committed before the gateway is
-- asked, and the transaction that stores the payment deletes it. So no crash and no refusal in between can make the
-- service forget the money.

CREATE TABLE charge_intents (
    -- The id that the payment will have: the event_id of the OrderCreated that asked for it.
    payment_id         uuid        PRIMARY KEY,
    order_id           uuid        NOT NULL,
    -- Integer minor units of the currency.
    amount             bigint      NOT NULL,
    currency           text        NOT NULL,
    -- The place of the event in its aggregate. Once the inbox is past it, the event will not take effect any more.
    aggregate_id       text        NOT NULL,
    aggregate_sequence bigint      NOT NULL,
    -- The idempotency keys of the charge and of its refund.
    charge_key         uuid        NOT NULL,
    refund_key         uuid        NOT NULL,
    requested_at       timestamptz NOT NULL DEFAULT now(),
    -- Set when no payment will follow. From then on the charge can only be refunded.
    abandoned_at       timestamptz,
    -- The gateway's id of an abandoned charge. While a refund fails for days, the charge's idempotency key may expire.
    charge_id          text,
    refunded_at        timestamptz,
    -- Why the last attempt to refund failed.
    last_error         text,

    CONSTRAINT charge_intents_refunded_if_abandoned CHECK (refunded_at IS NULL OR abandoned_at IS NOT NULL)
)
-- Nearly every row is deleted within milliseconds.
WITH (autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_cost_delay = 1);

-- Two events for one order cannot both ask for its money.
CREATE UNIQUE INDEX charge_intents_one_per_order ON charge_intents (order_id) WHERE abandoned_at IS NULL;

-- Another event may replace its intent with a payment after the snapshot of the INSERT. A trigger has a newer snapshot.
CREATE FUNCTION refuse_intent_for_paid_order() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF EXISTS (SELECT FROM inserted WHERE payment_id <> (SELECT id FROM payments WHERE order_id = inserted.order_id)) THEN
        RAISE unique_violation USING CONSTRAINT = 'payments_one_per_order', MESSAGE = 'the order has a payment already';
    END IF;
    RETURN NULL;
END $$;

CREATE TRIGGER refuse_intent_for_paid_order AFTER INSERT ON charge_intents
REFERENCING NEW TABLE AS inserted FOR EACH STATEMENT EXECUTE FUNCTION refuse_intent_for_paid_order();
