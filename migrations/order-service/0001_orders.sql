CREATE TABLE orders (
    id          uuid        PRIMARY KEY,
    customer_id uuid        NOT NULL,
    status      text        NOT NULL,
    -- Integer minor units of the currency.
    amount      bigint      NOT NULL,
    currency    text        NOT NULL,
    -- Rises by one with every change, under the row's lock; the aggregate_sequence of its event.
    version     bigint      NOT NULL,
    created_at  timestamptz NOT NULL DEFAULT now(),
    updated_at  timestamptz NOT NULL DEFAULT now(),

    CONSTRAINT orders_status_is_known CHECK (status IN ('pending', 'paid', 'declined', 'cancelled', 'refunded')),
    -- 2^53 - 1: the largest integer that every JSON reader takes exactly.
    CONSTRAINT orders_amount_is_in_range CHECK (amount BETWEEN 1 AND 9007199254740991),
    CONSTRAINT orders_currency_is_a_code CHECK (currency ~ '^[A-Z]{3}$'),
    CONSTRAINT orders_version_starts_at_one CHECK (version >= 1)
)
WITH (fillfactor = 85);

-- One for each filter of GET /orders.
CREATE INDEX orders_newest ON orders (created_at DESC, id DESC);
CREATE INDEX orders_newest_by_customer ON orders (customer_id, created_at DESC, id DESC);
CREATE INDEX orders_newest_by_status ON orders (status, created_at DESC, id DESC);

-- The first request with each Idempotency-Key.
CREATE TABLE idempotency_keys (
    key        text        PRIMARY KEY,
    -- The parsed request, so that a key is bound to values and not to bytes.
    request    jsonb       NOT NULL,
    -- Deferred, because the key comes first: of concurrent requests, only its winner inserts an
    -- order.
    order_id   uuid        NOT NULL REFERENCES orders DEFERRABLE INITIALLY DEFERRED,
    created_at timestamptz NOT NULL DEFAULT now()
);

CREATE INDEX idempotency_keys_oldest ON idempotency_keys (created_at);
