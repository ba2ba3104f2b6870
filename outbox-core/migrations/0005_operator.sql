-- The audit log: what operators have done to this outbox and inbox through outboxctl. Retention
-- does not apply to it.

CREATE TABLE operator_actions (
    action_id     uuid        PRIMARY KEY,
    -- The name that the client has sent, which nothing verifies, and the role that has logged in.
    operator      text        NOT NULL,
    database_user text        NOT NULL DEFAULT session_user,
    started_at    timestamptz NOT NULL DEFAULT now(),
    -- NULL while the command runs, and for ever if it was killed. details then has its progress.
    ended_at      timestamptz,
    -- Such as 'requeue'.
    command       text        NOT NULL,
    event_count   bigint      NOT NULL DEFAULT 0,
    -- The request, and what it has changed. It has the whole message of a discarded event.
    details       jsonb       NOT NULL,

    CONSTRAINT operator_actions_event_count_is_not_negative CHECK (event_count >= 0),
    CONSTRAINT operator_actions_details_are_an_object CHECK (jsonb_typeof(details) = 'object')
);

CREATE INDEX operator_actions_newest ON operator_actions (started_at);
