-- Stores that forget: the broker or a database comes back without something that it had acknowledged.
-- Each loss stays on record after its repair. No code removes a row.

CREATE TABLE store_losses (
    loss_id        uuid        PRIMARY KEY,
    -- What forgot, and how: IncidentKind in outbox-core names each kind.
    kind           text        NOT NULL,
    stream         text        NOT NULL,
    -- The part of the stream that the loss concerns.
    first_sequence bigint      NOT NULL,
    last_sequence  bigint      NOT NULL,
    events         bigint      NOT NULL,
    noticed_at     timestamptz NOT NULL DEFAULT now(),
    -- NULL while the loss is open: a program still repairs it, or an operator must decide.
    resolved_at    timestamptz,

    CONSTRAINT store_losses_sequences_are_a_range CHECK (first_sequence <= last_sequence),
    CONSTRAINT store_losses_events_are_not_negative CHECK (events >= 0)
);

-- All instances of a service notice the same loss, and record it once.
CREATE UNIQUE INDEX store_losses_one_open ON store_losses (kind, stream) WHERE resolved_at IS NULL;
