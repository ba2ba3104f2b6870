-- Two releases of a service run side by side in each deploy and rollback. Each has its own row for a subscription,
-- and keeps it alive with a heartbeat.
ALTER TABLE inbox_subscriptions
    -- A hash of what the release declares. Releases that agree share a row.
    ADD declaration   text        NOT NULL DEFAULT '',
    -- Event types with their versions, such as 'OrderCreated v1'.
    ADD handlers      text[]      NOT NULL DEFAULT '{}',
    -- The first and the last heartbeat of an unbroken series.
    ADD running_since timestamptz NOT NULL DEFAULT now(),
    ADD heartbeat_at  timestamptz NOT NULL DEFAULT now(),
    DROP CONSTRAINT inbox_subscriptions_pkey,
    ADD PRIMARY KEY (consumer, stream, declaration);
