-- Money that the gateway may have taken, and that belongs to no payment yet. The row is committed
-- before the gateway is called, and the transaction that stores the payment deletes it. So no crash
-- in between can hide a call.
--
--     open --(the payment is stored)--> deleted
--     open --(the event is a dead letter)--> abandoned
--     abandoned --(the gateway holds no money)--> closed
--     closed --(retention)--> deleted
--     closed --(an operator retries the event)--> open
CREATE TABLE charge_intents (
    -- The id that the payment will have: the event_id of the OrderCreated that asked for it.
    payment_id         uuid        PRIMARY KEY,
    order_id           uuid        NOT NULL,
    -- Integer minor units of the currency.
    amount             bigint      NOT NULL,
    currency           text        NOT NULL,
    -- The place of the event in its aggregate. Once the inbox is past it, the event will not take
    -- effect any more.
    aggregate_id       text        NOT NULL,
    aggregate_sequence bigint      NOT NULL,
    -- The gateway may have had an earlier call for this payment.
    is_repeat          boolean     NOT NULL DEFAULT false,
    -- A charge that the gateway has created, and that a second call confirms.
    charge_id          text,
    -- The charges that compensation has undone. A retry ignores them, and makes a new one.
    closed_charges     text[]      NOT NULL DEFAULT '{}',
    -- The start of the last attempt.
    requested_at       timestamptz NOT NULL DEFAULT now(),
    -- When the gateway first rejected the request.
    rejected_at        timestamptz,
    abandoned_at       timestamptz,
    -- The gateway has accepted compensation's refund, and has not completed it.
    is_refund_pending  boolean     NOT NULL DEFAULT false,
    -- Why compensation's last attempt failed.
    last_error         text,
    closed_at          timestamptz,

    CONSTRAINT charge_intents_closed_if_abandoned CHECK (closed_at IS NULL OR abandoned_at IS NOT NULL)
)
-- Nearly every row is deleted within milliseconds.
WITH (autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_cost_delay = 1);

-- Two events for one order cannot both ask for its money.
CREATE UNIQUE INDEX charge_intents_one_per_order ON charge_intents (order_id) WHERE abandoned_at IS NULL;

-- For retention.
CREATE INDEX charge_intents_closed ON charge_intents (closed_at) WHERE closed_at IS NOT NULL;

-- A function, so that it can insist on the index. A plan that was cached while the table was empty
-- would scan it for each event of a burst.
CREATE FUNCTION order_has_payment(order_id uuid) RETURNS boolean
LANGUAGE plpgsql STABLE SET enable_seqscan = off SET jit = off AS $$
BEGIN
    RETURN EXISTS (SELECT FROM payments WHERE payments.order_id = order_has_payment.order_id);
END $$;

-- A crash of the database must not lose the record of a call, whatever the role's or the pooler's
-- session has set.
CREATE FUNCTION commit_synchronously() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF current_setting('synchronous_commit') = 'off' THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
    RETURN NULL;
END $$;

CREATE TRIGGER commit_synchronously BEFORE INSERT OR UPDATE ON charge_intents
FOR EACH STATEMENT EXECUTE FUNCTION commit_synchronously();

-- Another instance may replace its intent with a payment after the snapshot of this INSERT. The new
-- intent would then look like the first, and its call would skip the look-up. A trigger has a newer
-- snapshot.
CREATE FUNCTION refuse_intent_for_paid_order() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF EXISTS (SELECT FROM inserted WHERE order_has_payment(order_id)) THEN
        RAISE unique_violation USING CONSTRAINT = 'payments_one_per_order', MESSAGE = 'the order has a payment already';
    END IF;
    RETURN NULL;
END $$;

CREATE TRIGGER refuse_intent_for_paid_order AFTER INSERT ON charge_intents
REFERENCING NEW TABLE AS inserted FOR EACH STATEMENT EXECUTE FUNCTION refuse_intent_for_paid_order();

-- A restored backup lacks the intents of later calls, so their events look like first attempts. But
-- each of those events is older than the restore, and a restore changes database_epoch(). So does a
-- restart, which costs a few look-ups.
CREATE TABLE database_epochs (
    epoch         text        PRIMARY KEY DEFAULT database_epoch(),
    first_seen_at timestamptz NOT NULL DEFAULT now()
);
INSERT INTO database_epochs DEFAULT VALUES;

-- The database has a record of every gateway call for an event that is younger than this time.
CREATE FUNCTION epoch_first_seen_at() RETURNS timestamptz LANGUAGE plpgsql AS $$
DECLARE
    current_epoch text := database_epoch();
    seen_at timestamptz := (SELECT first_seen_at FROM database_epochs WHERE epoch = current_epoch);
BEGIN
    IF seen_at IS NULL THEN
        INSERT INTO database_epochs DEFAULT VALUES ON CONFLICT DO NOTHING;
    END IF;
    RETURN coalesce(seen_at, now());
END $$;

-- A restore can bring back an abandoned intent whose event was retried later, and has paid its
-- order. Compensation must not refund that charge. The reconciler has copied the payment's event
-- from the stream back into the outbox.
CREATE FUNCTION capture_is_published(payment_id uuid) RETURNS boolean
LANGUAGE sql STABLE SET enable_seqscan = off SET jit = off AS $$
    SELECT EXISTS (
        SELECT FROM outbox_events
        WHERE aggregate_type = 'payment' AND aggregate_id = payment_id::text AND aggregate_sequence = 1
          AND event_type = 'PaymentCaptured'
    )
$$;
