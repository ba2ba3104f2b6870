-- The outbox may be in any schema.

-- `shop.outbox_append(…)` must write to `shop`, whatever the caller's search_path. CREATE OR REPLACE resets this.
DO $$
BEGIN
    EXECUTE format('ALTER FUNCTION outbox_append SET search_path = %I', current_schema());
END
$$;

-- Slot names are unique in a server and publication names in a database, so each outbox needs its own.
CREATE FUNCTION outbox_cdc_names(OUT schema name, OUT slot name, OUT publication name) LANGUAGE sql STABLE AS $$
    SELECT nspname,
           concat_ws('_', 'outbox', db.oid, CASE WHEN nspname <> 'public' THEN namespace.oid END),
           concat_ws('_', 'outbox_events', nullif(nspname, 'public'))
    FROM pg_database db, pg_namespace namespace
    WHERE datname = current_database()
      AND namespace.oid = (SELECT relnamespace FROM pg_class WHERE oid = to_regclass('outbox_events'))
$$;
