-- The function of a deferred trigger on an application's table, which refuses a new version without its
-- event. schema.sql shows its use.
CREATE FUNCTION outbox_require_events() RETURNS trigger
LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
DECLARE
    -- An inserted row has no OLD.
    old_version bigint := coalesce(OLD.version, 0);
BEGIN
    IF NEW.version - old_version <> (
        SELECT count(*) FROM outbox_events
        WHERE aggregate_type = TG_ARGV[0] AND aggregate_id = NEW.id::text COLLATE "C"
          AND aggregate_sequence > old_version AND aggregate_sequence <= NEW.version
    ) THEN
        RAISE restrict_violation USING
            MESSAGE = format('%s %s goes from version %s to %s, but that change has no event',
                             TG_ARGV[0], NEW.id, old_version, NEW.version),
            HINT = 'Append one event for each new version, in the same transaction.';
    END IF;
    RETURN NULL;
END
$$;

DO $$
BEGIN
    EXECUTE format('ALTER FUNCTION outbox_require_events SET search_path = %I', current_schema());
END
$$;
