-- The tables of order-service, for you to read. The service creates them with its migrations, so do
-- not run this file. A test compares the file with the migrations.
--
-- The same database also has the outbox and the inbox, which are in outbox-core/schema.sql.

-- An order begins as pending. Each arrow names the event that the service appends together with the
-- change. A client or an operator cancels an order, and the other changes follow payment-service's
-- events.
--
--        +--- OrderDeclined ---> declined
--        |
--     pending --- OrderPaid ---> paid ------ OrderRefunded -------+
--        |                        |                               |
--        |                        | OrderCancelled                |
--        |                        v                               v
--        +-- OrderCancelled --> cancelled --- OrderRefunded --> refunded
CREATE TABLE orders (
    id          uuid        PRIMARY KEY,
    customer_id uuid        NOT NULL,
    status      text        NOT NULL,
    -- In minor units of the currency, so 12500 with EUR is 125 euros.
    amount      bigint      NOT NULL,
    currency    text        NOT NULL,
    -- The sequence of the order's last event, which is 1 for OrderCreated. Each change raises the
    -- version by one while the row is locked, so the events of an order commit in sequence order.
    version     bigint      NOT NULL,
    created_at  timestamptz NOT NULL DEFAULT now(),
    updated_at  timestamptz NOT NULL DEFAULT now(),

    CONSTRAINT orders_status_is_known CHECK (status IN ('pending', 'paid', 'declined', 'cancelled', 'refunded')),
    -- The limit is 2^53 - 1, the largest integer that every JSON reader takes exactly.
    CONSTRAINT orders_amount_is_in_range CHECK (amount BETWEEN 1 AND 9007199254740991),
    CONSTRAINT orders_currency_is_a_code CHECK (currency ~ '^[A-Z]{3}$'),
    CONSTRAINT orders_version_starts_at_one CHECK (version >= 1)
)
-- Nearly every order is updated soon after its insert, so each page keeps room for new row versions.
--
-- Autovacuum leaves a table alone until it has had 2,000 changes. Without these thresholds:
--
-- 1. Autovacuum sees 60 orders, so PostgreSQL plans to read the whole table for each lookup.
-- 2. A burst adds 15,000 rows, but each connection keeps its plan until autovacuum's next visit.
--
-- A table that autovacuum has never seen, or that has grown, gets plans that use its indexes.
-- Give the same thresholds to each table of yours in which a request looks a row up.
WITH (fillfactor = 85, autovacuum_analyze_threshold = 2000, autovacuum_vacuum_threshold = 2000,
      autovacuum_vacuum_insert_threshold = 2000);

-- GET /orders lists the newest orders first: all of them, those of a customer, or those with a status.
CREATE INDEX orders_newest ON orders (created_at DESC, id DESC);
CREATE INDEX orders_newest_by_customer ON orders (customer_id, created_at DESC, id DESC);
CREATE INDEX orders_newest_by_status ON orders (status, created_at DESC, id DESC);

-- The outbox has a blind spot: other services hear only of the changes whose author appends an event.
-- Without this trigger:
--
-- 1. Order 42 is paid. To help its customer, an operator runs UPDATE orders SET status = 'cancelled'.
-- 2. There is no OrderCancelled, so payment-service keeps the money.
-- 3. No audit objects, because every event that exists has taken effect. Even a proper cancellation
--    does nothing now, because the order seems to be cancelled already.
--
-- Each event has a version of its own, so a change under the same version has no event, and the
-- trigger refuses it. If other services act on columns of your own tables, guard those in the same way.
--
-- A transaction that must correct an order without an event, as src/repair.rs does after a restore,
-- says so with SET LOCAL orders.allow_change_without_event = on.
CREATE FUNCTION refuse_change_without_event() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF (NEW.status, NEW.amount, NEW.currency) IS DISTINCT FROM (OLD.status, OLD.amount, OLD.currency)
       AND current_setting('orders.allow_change_without_event', true) IS DISTINCT FROM 'on'
    THEN
        RAISE restrict_violation USING
            MESSAGE = format('this change of order %s has no event, so no money would follow it. '
                             'To cancel and refund an order, run: order-service cancel', OLD.id),
            HINT = 'After a loss of data, or in a migration, see docs/rare/correct-order.md.';
    END IF;
    RETURN NEW;
END $$;

-- The service raises the version with each change, so its changes do not even call the function.
CREATE TRIGGER refuse_change_without_event BEFORE UPDATE ON orders
FOR EACH ROW WHEN (NEW.version = OLD.version) EXECUTE FUNCTION refuse_change_without_event();

-- A new version proves nothing by itself, because a command can forget its `append`. So at the commit,
-- these triggers look each new version up in the outbox.
CREATE CONSTRAINT TRIGGER orders_rows_have_events AFTER INSERT ON orders
DEFERRABLE INITIALLY DEFERRED FOR EACH ROW
WHEN (current_setting('orders.allow_change_without_event', true) IS DISTINCT FROM 'on')
EXECUTE FUNCTION outbox_require_events('order');

CREATE CONSTRAINT TRIGGER orders_versions_have_events AFTER UPDATE ON orders
DEFERRABLE INITIALLY DEFERRED FOR EACH ROW
WHEN (NEW.version <> OLD.version AND current_setting('orders.allow_change_without_event', true) IS DISTINCT FROM 'on')
EXECUTE FUNCTION outbox_require_events('order');

-- The first request with each Idempotency-Key. The key commits together with its order, so a client
-- that repeats POST /orders gets that order back, and places no second one. OrderCreated carries the
-- key too, so after a restore src/repair.rs brings the row back with its order.
CREATE TABLE idempotency_keys (
    -- If authentication is on, the key begins with the caller's id, because two customers may choose
    -- the same key.
    --
    -- The collation "C" compares bytes. Any other collation can sort differently on another operating
    -- system, and the index would then miss keys that it has.
    key        text        COLLATE "C" PRIMARY KEY,
    -- The parsed request. A repeat must have the same values, but need not have the same bytes. NULL
    -- after a restore, when any request of the order's customer counts as a repeat.
    request    jsonb,
    -- The check is deferred, because the key is inserted before its order. If two requests with one
    -- key arrive at once, only the request that wins the key inserts an order.
    order_id   uuid        NOT NULL REFERENCES orders DEFERRABLE INITIALLY DEFERRED,
    created_at timestamptz NOT NULL DEFAULT now()
)
-- As for `orders`.
WITH (autovacuum_analyze_threshold = 2000, autovacuum_vacuum_threshold = 2000,
      autovacuum_vacuum_insert_threshold = 2000);

-- For retention, which deletes the keys that are older than IDEMPOTENCY_RETENTION.
CREATE INDEX idempotency_keys_oldest ON idempotency_keys (created_at);

-- Makes `outboxctl audit` compare the table `orders` with the outbox, and check that no order has
-- two events of one type. See outboxctl/src/admin/hooks.rs.
CREATE FUNCTION outboxctl_aggregates()
RETURNS TABLE (table_name text, aggregate_type text, each_event_once boolean, unique_column text)
LANGUAGE sql AS $$ VALUES ('orders', 'order', true, NULL) $$;

-- Keeps an operator from cancelling or discarding the timeout of src/repair.rs, without which a
-- customer would pay twice for an order that a retry has placed again.
CREATE FUNCTION outboxctl_required_timeouts() RETURNS TABLE (event_type text)
LANGUAGE sql AS $$ VALUES ('OrderRepeated') $$;
