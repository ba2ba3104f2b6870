-- Why this session cannot use the library's tables; empty if it can.
coalesce(
    CASE WHEN current_schema() IS NULL THEN
        format('search_path (%s) names no schema that exists and that this role may use', current_setting('search_path'))
    END,
    -- After a change of search_path, migrations would create a second, empty outbox. A path in the URL is deliberate.
    (SELECT format('the outbox is in schema %s, but search_path begins with %s: name one of them in the URL, with '
                   '?options[search_path]=NAME', relnamespace::regnamespace, current_schema())
     FROM pg_class
     WHERE relname = '_outbox_migrations'
       AND to_regclass(quote_ident(current_schema()) || '._outbox_migrations') IS NULL
       AND (pg_table_is_visible(oid)
            OR pg_get_userbyid(relowner) = current_user
               AND (SELECT source FROM pg_settings WHERE name = 'search_path') NOT IN ('client', 'session'))
     LIMIT 1),
    (SELECT format('row-level security could hide rows of %s: disable it on this table', name)
     FROM unnest('{outbox_events, outbox_deliveries, outbox_sequences, processed_events, inbox_sequences, parked_events,
                   dead_letters, inbox_timeouts, recovered_events}'::text[]) AS name
     WHERE row_security_active(to_regclass(name))
     LIMIT 1),
    ''
)
