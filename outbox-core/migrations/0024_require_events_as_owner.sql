-- PostgreSQL 18 runs a deferred trigger under the role that has changed the row. After SET LOCAL ROLE, that
-- role may not read the outbox, so the function now runs with the rights of its owner.
CREATE OR REPLACE FUNCTION outbox_require_events() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET enable_seqscan = off SET jit = off AS $$
DECLARE
    -- A cast could run a function of the table's owner with our rights, which `format` cannot. But
    -- `format` keeps the padding of a char(n).
    key         text   := rtrim(format('%s', NEW.id), CASE pg_typeof(NEW.id) WHEN 'bpchar'::regtype THEN ' ' ELSE '' END);
    new_version bigint := nullif(format('%s', NEW.version), '');
    -- An inserted row has no OLD.
    old_version bigint := coalesce(nullif(format('%s', OLD.version), ''), '0');
BEGIN
    IF new_version - old_version <> (
        SELECT count(*) FROM outbox_events
        WHERE aggregate_type = TG_ARGV[0] AND aggregate_id = key
          AND aggregate_sequence > old_version AND aggregate_sequence <= new_version
    ) THEN
        RAISE restrict_violation USING
            MESSAGE = format('%s %s goes from version %s to %s, but that change has no event',
                             TG_ARGV[0], key, old_version, new_version),
            HINT = 'Append one event for each new version, in the same transaction.';
    END IF;
    RETURN NULL;
END
$$;

DO $$
BEGIN
    EXECUTE format('ALTER FUNCTION outbox_require_events SET search_path = %I, pg_temp', current_schema());
END
$$;
