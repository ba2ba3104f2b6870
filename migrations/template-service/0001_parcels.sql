CREATE TABLE parcels (
    -- Chosen by the client, or derived from the event that led to the parcel.
    id              uuid        PRIMARY KEY,
    -- The caller who has created the parcel. NULL if an event has created it, or if OIDC_ISSUER was not
    -- set. No caller with a token can reach such a parcel.
    owner_id        uuid,
    -- What people call the parcel, such as 'A-1042'. NULL if an event has created the parcel.
    -- With another collation, an update of the operating system could make the unique index miss a duplicate.
    reference       text        COLLATE "C",
    -- NULL until the follow-up, then 'asking', and then the decision, such as 'refused'.
    follow_up       text,
    status          text        NOT NULL DEFAULT 'new',
    -- dev: if it publishes
    -- Rises by one with every event of the parcel, under the row's lock; the event's
    -- aggregate_sequence.
    version         bigint      NOT NULL DEFAULT 0,
    updated_at      timestamptz NOT NULL DEFAULT now(),
    -- dev: end
    -- dev: if it consumes
    -- How many events of other services have taken effect on the parcel.
    consumed_events bigint      NOT NULL DEFAULT 0,
    -- dev: end
    created_at      timestamptz NOT NULL DEFAULT now()
)
-- Autovacuum leaves a table alone until it has had 2,000 changes. Without these thresholds:
--
-- 1. Autovacuum sees 60 parcels, so PostgreSQL plans to read the whole table for each lookup.
-- 2. A burst adds 15,000 rows, but each connection keeps its plan until autovacuum's next visit.
--
-- A table that autovacuum has never seen, or that has grown, gets plans that use its indexes.
-- Give the same thresholds to each table of yours in which a request looks a row up.
WITH (autovacuum_analyze_threshold = 2000, autovacuum_vacuum_threshold = 2000,
      autovacuum_vacuum_insert_threshold = 2000);

-- Without the owner, one caller could find out another's references, or take them first.
-- Name each index and each constraint, so that the code can tell which one a statement has violated.
CREATE UNIQUE INDEX parcels_reference_is_unique ON parcels (owner_id, reference) NULLS NOT DISTINCT
WHERE reference IS NOT NULL;
-- dev: if it publishes

-- A new parcel under the id of a deleted one would begin with sequence 1 again, and consumers would
-- refuse its events. Mark the row as deleted instead.
CREATE FUNCTION parcels_are_kept() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    RAISE EXCEPTION 'parcel % must not be deleted', OLD.id USING ERRCODE = 'restrict_violation';
END
$$;

CREATE TRIGGER parcels_are_kept BEFORE DELETE ON parcels FOR EACH ROW EXECUTE FUNCTION parcels_are_kept();

-- Other services learn of a change only through its event. If your code or an operator set a new status
-- without one, they would keep the old status for ever, and the audit, which compares versions, would
-- not notice. Each event raises the version, so a new status under the old version has no event.
CREATE FUNCTION parcels_change_with_events() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF NOT EXISTS (SELECT FROM parcels WHERE id = OLD.id AND version <> OLD.version) THEN
        RAISE restrict_violation USING
            MESSAGE = format('the new status of parcel %s has no event: call record after the change', OLD.id),
            HINT = 'If no other service needs to know, first run SET LOCAL parcels.allow_change_without_event = on.';
    END IF;
    RETURN NULL;
END
$$;

-- The check waits for the commit, because `record` raises the version after the change. If other
-- services act on more of your columns, compare those too.
CREATE CONSTRAINT TRIGGER parcels_change_with_events AFTER UPDATE ON parcels
DEFERRABLE INITIALLY DEFERRED FOR EACH ROW
WHEN (NEW.status <> OLD.status AND NEW.version = OLD.version
      AND current_setting('parcels.allow_change_without_event', true) IS DISTINCT FROM 'on')
EXECUTE FUNCTION parcels_change_with_events();

-- A new version proves nothing by itself, because code can raise it and append no event. Consumers
-- would then wait for that event for ever. So these triggers look each new version up in the outbox.
CREATE CONSTRAINT TRIGGER parcels_rows_have_events AFTER INSERT ON parcels
DEFERRABLE INITIALLY DEFERRED FOR EACH ROW
WHEN (current_setting('parcels.allow_change_without_event', true) IS DISTINCT FROM 'on')
EXECUTE FUNCTION outbox_require_events('parcel');

CREATE CONSTRAINT TRIGGER parcels_versions_have_events AFTER UPDATE ON parcels
DEFERRABLE INITIALLY DEFERRED FOR EACH ROW
WHEN (NEW.version <> OLD.version AND current_setting('parcels.allow_change_without_event', true) IS DISTINCT FROM 'on')
EXECUTE FUNCTION outbox_require_events('parcel');

-- Tells the audit to compare this table with the outbox, so that the audit finds a version without
-- its event, or an event without its version. The table needs the columns id, version, created_at and
-- updated_at. Add a row for each other table whose changes you publish.
CREATE FUNCTION outboxctl_aggregates()
RETURNS TABLE (table_name text, aggregate_type text, each_event_once boolean, unique_column text)
LANGUAGE sql AS $$ VALUES ('parcels', 'parcel', false, NULL) $$;
-- dev: end
