-- Why this session cannot use the library's tables; NULL if it can.
SELECT coalesce(
    CASE WHEN current_setting('server_version_num')::int < 150000 THEN
        format('the server is PostgreSQL %s, must be 15 or newer', current_setting('server_version'))
    END,
    CASE WHEN current_setting('server_encoding') <> 'UTF8' THEN
        format('the database has the encoding %s, must be UTF8: it cannot store every event', current_setting('server_encoding'))
    END,
    -- After it has waited for a lock, a statement must see what the holder has written.
    CASE WHEN current_setting('default_transaction_isolation') <> 'read committed' THEN
        'default_transaction_isolation must be read committed: set it for the role, or in the pool of relay and consumers'
    END,
    CASE WHEN current_schema() IS NULL THEN
        format('search_path (%s) names no schema that exists and that this role may use', current_setting('search_path'))
    END,
    -- After a change of search_path, migrations would create a second, empty outbox. A path in the
    -- URL is deliberate.
    (SELECT format('the outbox is in schema %s, but search_path begins with %s: name one of them in the URL, with '
                   '?options[search_path]=NAME', relnamespace::regnamespace, current_schema())
     FROM pg_class
     WHERE relname = '_outbox_migrations'
       AND to_regclass(quote_ident(current_schema()) || '._outbox_migrations') IS NULL
       AND (pg_table_is_visible(oid)
            OR pg_get_userbyid(relowner) = current_user
               AND (SELECT source FROM pg_settings WHERE name = 'search_path') NOT IN ('client', 'session'))
     LIMIT 1),
    -- Without the record of the library's migrations, such a table belongs to the application.
    (SELECT format('the library needs the name %s for a table of its own: rename yours, or follow "Keep the tables in a '
                   'schema of their own" in outbox-core/README.md. Do not just change search_path, because your own '
                   'migrations would then run again, and hide your tables behind empty ones', relname)
     FROM pg_class
     WHERE relnamespace = to_regnamespace(quote_ident(current_schema()))
       AND relname = ANY ('{outbox_events, outbox_deliveries, outbox_sequences, outbox_source, outbox_stream_epoch,
                            outbox_reconciled_epoch, outbox_retention_watermark, processed_events, inbox_sequences,
                            inbox_subscriptions, inbox_starts, inbox_timeouts, inbox_rebuilds, inbox_gaps, parked_events,
                            dead_letters, operator_actions, data_loss_incidents, stream_checkpoints, recovered_events,
                            inbox_epochs, inbox_event_types}')
       AND NOT EXISTS (
           SELECT FROM pg_class record WHERE record.relname = '_outbox_migrations' AND record.relnamespace = pg_class.relnamespace
       )
     LIMIT 1),
    (SELECT format('row-level security could hide rows of %s: disable it on this table', name)
     FROM unnest('{outbox_events, outbox_deliveries, outbox_sequences, processed_events, inbox_sequences, parked_events,
                   dead_letters, inbox_timeouts, recovered_events, inbox_event_types}'::text[]) AS name
     WHERE row_security_active(to_regclass(name))
     LIMIT 1)
)
