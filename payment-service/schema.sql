-- The tables of payment-service, for you to read. The service creates them with its migrations, so
-- do not run this file. A test compares the file with the migrations.
--
-- A *charge* is the gateway's record of taking the money for an order. The service commits a row in
-- `charge_intents` before it asks for a charge, and replaces that row with a row in `payments` when
-- it stores the result. So wherever the service crashes, one of the two tables has a row for the
-- customer's money. src/charge.rs takes these steps.
--
-- The same database also has the outbox and the inbox, which are in outbox-core/schema.sql.

----------------------------------------------------------------------------------------------------
-- The main path

-- A charge intent says that the gateway may have charged an order which has no payment yet. Nearly
-- every intent is open for the length of one call to the gateway, and is then deleted.
--
--     open ------------------ the payment is stored -------------------> deleted
--      | |                                                                ^   ^
--      | +-- its event is a --> dead letter -- a retry of the event ------+   |
--      |     dead letter             |         stores the payment             |
--      |                             | a write-off                            |
--      |                             v                                        |
--      +------ a write-off -----> written off -- a retry of the event --------+
--                                                stores a declined payment
--
-- The table has no column for the state. An intent is written off if `closed_at` is set. Otherwise
-- its state is "dead letter" if `is_dead_letter` is true, and "open" if that column is false.
--
-- An open intent is also deleted if its only call has certainly had no effect, for example because a
-- rate limit has turned the call away. The retry then needs no look-up.
CREATE TABLE charge_intents (
    -- The id of the OrderCreated that asks for the money. The payment will have the same id, and the
    -- gateway gets it as the idempotency key.
    payment_id         uuid        PRIMARY KEY,
    order_id           uuid        NOT NULL,
    -- In minor units of the currency, so 12500 with EUR is 125 euros.
    amount             bigint      NOT NULL,
    currency           text        NOT NULL,
    -- When the order was placed. PAYMENT_DEADLINE counts from this time, which every row has.
    ordered_at         timestamptz,

    -- When the first attempt began, and when the latest did.
    created_at         timestamptz NOT NULL DEFAULT now(),
    requested_at       timestamptz NOT NULL DEFAULT now(),
    -- Set by an attempt that finds the intent there already. The gateway may have had an earlier
    -- call, so that attempt looks the charge up before it charges.
    is_repeat          boolean     NOT NULL DEFAULT false,
    -- Some gateways, such as Stripe, create a charge in one request and confirm it in a second. The
    -- charge's id is committed between the two, so that every attempt confirms the same charge.
    charge_id          text,
    -- When the gateway first rejected a request. A gateway also rejects a repeat while the first
    -- call is still in flight, so after a repeat the service declines the order only when
    -- GATEWAY_PROCESSING_TIME has passed since this time.
    rejected_at        timestamptz,

    -- The event's aggregate and sequence. With them, src/gateway/monitor.rs asks the inbox what has become
    -- of the event.
    aggregate_id       text        NOT NULL,
    aggregate_sequence bigint      NOT NULL,
    -- Set by the monitor when the event has become a dead letter, or was discarded. The gateway may
    -- then hold money for an order that is not paid, so the alert ChargesNotRefunded fires.
    is_dead_letter     boolean     NOT NULL DEFAULT false,

    -- These three columns are one fact, the *write-off*, and `payment-service write-off` sets them
    -- together: two times, and the text 'written off'. An operator has taken over returning the
    -- money, so the charge must not pay for the order, and the service neither refunds nor reports it.
    abandoned_at       timestamptz,
    closed_at          timestamptz,
    last_error         text,

    CONSTRAINT charge_intents_closed_if_abandoned CHECK (closed_at IS NULL OR abandoned_at IS NOT NULL)
)
-- Each order leaves a dead row in a table that is nearly empty, so autovacuum must come often.
WITH (autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_cost_delay = 1);

-- If a producer sends two different OrderCreated events for one order, only one of them can ask for
-- the money.
CREATE UNIQUE INDEX charge_intents_one_per_order ON charge_intents (order_id) WHERE abandoned_at IS NULL;

-- A payment is the service's own record of a charge. It is inserted with the status that the gateway
-- has reported, so most payments are never pending. An arrow with a name appends that event.
--
--     pending --- PaymentCaptured ---> captured --------- PaymentRefunded ---------> refunded
--        |                              |    ^                                          ^
--        | PaymentDeclined      (a bank |    | (the refund                              |
--        v                  takes days) v    |  has failed)                             |
--     declined                      refund_pending ------ PaymentRefunded --------------+
CREATE TABLE payments (
    -- The `payment_id` of the intent, and so the id of the OrderCreated.
    id                  uuid        PRIMARY KEY,
    order_id            uuid        NOT NULL,
    -- The customer who may read the payment. NULL if the event names no customer.
    customer_id         uuid,
    status              text        NOT NULL,
    -- As in charge_intents.
    amount              bigint      NOT NULL,
    currency            text        NOT NULL,
    ordered_at          timestamptz DEFAULT now(),
    -- The gateway's id of the charge. NULL if the payment was declined without a known charge.
    charge_id           text,
    -- Why the payment is declined, or why the charge of a pending payment is being cancelled.
    reason              text,
    -- When the gateway last answered a look-up of the pending payment. A look-up is due at least
    -- every ten minutes, so an old time means that the look-ups fail.
    checked_at          timestamptz NOT NULL DEFAULT now(),

    -- Committed before the first request for a refund. From then on the money can only go back, so a
    -- concurrent look-up cannot mark the order as paid while its refund is on the way.
    refund_requested_at timestamptz,
    -- Why the customer does not have the money back. While this is set, the alert ChargesNotRefunded
    -- fires. It is cleared when the gateway has accepted a refund, holds no money, or has a dispute
    -- that has been open for less than 180 days.
    refund_error        text,
    -- Set by `payment-service write-off`, or inherited from an intent that was written off. From then
    -- on the service requests no refund for this payment, and no longer reports one as missing.
    -- Such a charge must not pay for the order, so the command refuses a pending payment that has no
    -- `refund_requested_at`.
    written_off_at      timestamptz,
    -- When a look-up last showed an open dispute. No refund is possible then, so none is overdue.
    disputed_at         timestamptz,

    -- The sequence of the payment's last event. A pending payment has no event yet, and has version 0.
    version             bigint      NOT NULL,
    created_at          timestamptz NOT NULL DEFAULT now(),
    updated_at          timestamptz NOT NULL DEFAULT now(),

    -- The inbox stops a second copy of an event. This constraint also stops another event that asks
    -- for the money of the same order.
    CONSTRAINT payments_one_per_order UNIQUE (order_id),
    CONSTRAINT payments_status_is_known
        CHECK (status IN ('pending', 'captured', 'declined', 'refund_pending', 'refunded')),
    CONSTRAINT payments_declined_has_a_reason CHECK (status <> 'declined' OR reason IS NOT NULL),
    CONSTRAINT payments_charged_has_a_charge CHECK (status = 'declined' OR charge_id IS NOT NULL),
    CONSTRAINT payments_amount_is_in_range CHECK (amount BETWEEN 1 AND 9007199254740991),
    CONSTRAINT payments_version_counts_events CHECK (version >= 0 AND (version = 0) = (status = 'pending'))
)
-- With the statistics of a small table, each lookup of a burst would read all rows: see order-service/schema.sql.
WITH (autovacuum_analyze_threshold = 2000, autovacuum_vacuum_threshold = 2000,
      autovacuum_vacuum_insert_threshold = 2000);

-- A webhook about a dispute, or about a refund from the dashboard, names only the charge. A hash index
-- takes an id of any length.
CREATE INDEX payments_by_charge ON payments USING hash (charge_id);

----------------------------------------------------------------------------------------------------
-- Safeguards for the intents

-- The settings with which an instance may record an intent and call the gateway. All rows name the same
-- account, for example with its old and its new API key. src/gateway/guard.rs explains how a row gets here.
CREATE TABLE accepted_gateways (
    -- The SHA-256 of the URL, the API key and whatever else names the account, or the word sandbox.
    fingerprint      text        PRIMARY KEY,
    is_sandbox       boolean     NOT NULL,
    -- True if the gateway moves no money before the intent has the charge's id.
    prepares_charges boolean     NOT NULL,
    -- When an operator last confirmed a move. Older payments belong to another account.
    moved_at         timestamptz
);

-- Makes the statement that calls it wait at most 100 ms for a locked row, and returns true. A handler's
-- `call` runs its statements on the pool, outside the handler's transaction and its lock timeout. Without
-- this function, a statement would keep its connection for ten seconds, and other orders would wait
-- for that connection, or for the other intents of the statement. A transaction with `SET LOCAL` would
-- cost two more round trips.
CREATE FUNCTION limit_lock_wait() RETURNS boolean
LANGUAGE sql AS $$ SELECT set_config('lock_timeout', '100ms', true) IS NOT NULL $$;

-- Returns true if the order has a payment, and so must get no intent. This is a function so that it
-- can insist on the index. A plan that was cached while the table was empty would otherwise scan
-- `payments` for each event of a burst.
CREATE FUNCTION order_has_payment(order_id uuid) RETURNS boolean
LANGUAGE plpgsql STABLE SET enable_seqscan = off SET jit = off AS $$
BEGIN
    RETURN EXISTS (SELECT FROM payments WHERE payments.order_id = order_has_payment.order_id);
END $$;

-- Deletes an intent, and returns what its payment inherits. This function insists on the index too,
-- because the table is nearly always empty when PostgreSQL plans. Each payment of a burst would otherwise
-- read the dead rows of all the intents before it.
CREATE FUNCTION take_intent(id uuid) RETURNS TABLE (charge_id text, is_abandoned boolean, written_off_at timestamptz)
LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
BEGIN
    RETURN QUERY
    DELETE FROM charge_intents AS intent WHERE payment_id = id
    RETURNING intent.charge_id, abandoned_at IS NOT NULL, closed_at;
END $$;

-- An INSERT can check only in its own snapshot that the order has no payment. Without this trigger:
--
-- 1. Instance A has an intent for order 42, and has charged it. Instance B gets a second copy of the
--    event, and begins its INSERT, which sees no payment.
-- 2. A commits the payment, and deletes its intent.
-- 3. B's INSERT meets no conflict, so B's intent looks like the first. B charges without a look-up.
--
-- The trigger has a newer snapshot, so it sees A's payment.
CREATE FUNCTION refuse_intent_for_paid_order() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF EXISTS (SELECT FROM inserted WHERE order_has_payment(order_id)) THEN
        RAISE unique_violation USING CONSTRAINT = 'payments_one_per_order', MESSAGE = 'the order has a payment already';
    END IF;
    RETURN NULL;
END $$;

CREATE TRIGGER refuse_intent_for_paid_order AFTER INSERT ON charge_intents
REFERENCING NEW TABLE AS inserted FOR EACH STATEMENT EXECUTE FUNCTION refuse_intent_for_paid_order();

-- With `synchronous_commit = off`, a crash of the database could lose an intent whose call has taken
-- the money. So each write of an intent waits for the disk, whatever the role or the pooler's session
-- has set.
CREATE FUNCTION commit_synchronously() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF current_setting('synchronous_commit') = 'off' THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
    RETURN NULL;
END $$;

CREATE TRIGGER commit_synchronously BEFORE INSERT OR UPDATE ON charge_intents
FOR EACH STATEMENT EXECUTE FUNCTION commit_synchronously();

----------------------------------------------------------------------------------------------------
-- For operators
--
-- outboxctl calls these three functions: see outboxctl/src/admin/hooks.rs.

-- Returns the money that the gateway may hold for an order that is not paid. The three parts find the
-- intents of dead letters, the refunds that have failed or are overdue, and the charges whose outcome
-- has been unknown for an hour.
--
-- `outboxctl status` and `payment-service audit` report these rows. The gauge
-- gateway_unrefunded_charges counts them, and so raises the alert ChargesNotRefunded.
CREATE FUNCTION outboxctl_problems() RETURNS TABLE (payment_id uuid, problem text)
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

-- The monitor calls outboxctl_problems() every five seconds. These two indexes keep that function
-- from reading the payments that are final.
CREATE INDEX payments_open_refunds ON payments (refund_requested_at)
    WHERE refund_requested_at IS NOT NULL AND (refund_error IS NOT NULL OR status NOT IN ('declined', 'refunded'));
CREATE INDEX payments_pending ON payments (checked_at) WHERE status = 'pending';

-- Makes `outboxctl audit` compare the table `payments` with the outbox, and check that no payment has
-- two events of one type and that no order has two payments.
CREATE FUNCTION outboxctl_aggregates()
RETURNS TABLE (table_name text, aggregate_type text, each_event_once boolean, unique_column text)
LANGUAGE sql AS $$ VALUES ('payments', 'payment', true, 'order_id') $$;

-- Returns what the gateway has done for these events, for a timeline and for the preview of a discard.
-- A payment has the id of the event that asked for it, so the function finds the payments by these ids.
--
-- The service knows only when it has stored the gateway's answer, which for a dead letter can be days
-- after the charge. So a step says "by this time".
CREATE FUNCTION outboxctl_timeline(event_ids uuid[])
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

-- Keeps an operator from cancelling or discarding a CheckPayment, without which a pending charge or
-- refund could fail unnoticed.
CREATE FUNCTION outboxctl_required_timeouts() RETURNS TABLE (event_type text)
LANGUAGE sql AS $$ VALUES ('CheckPayment') $$;
