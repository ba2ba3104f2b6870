-- The event types that any release of a subscription has handled. Without this table, a rollback to a
-- release that ignores a type would skip its events for good.
--
-- The table starts empty. Each heartbeat copies the types from `inbox_subscriptions`, so it also gets
-- those of a release that does not know this table.
CREATE TABLE inbox_event_types (
    consumer   text    NOT NULL,
    event_type text    NOT NULL,
    is_ignored boolean NOT NULL DEFAULT false,

    PRIMARY KEY (consumer, event_type)
);
