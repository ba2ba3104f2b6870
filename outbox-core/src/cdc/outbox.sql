-- The slot and the publication of this outbox. An existing publication is used or refused, and
-- never changed.
SELECT schema::text,
       -- The name is also the lock that keeps a second relay from reading.
       slot::text,
       -- The position is NULL while the slot is being created, which may still fail.
       EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = slot AND confirmed_flush_lsn IS NOT NULL) AS is_taken,
       quote_ident(coalesce(pubname, publication)) AS publication,
       -- Inserts only, because updates and deletes would need a replica identity.
       CASE WHEN pubname IS NULL THEN
           format('CREATE PUBLICATION %I FOR TABLE %I.outbox_events WITH (publish = insert)', publication, schema)
       END AS create_publication,
       problem
FROM outbox_cdc_names()
LEFT JOIN LATERAL (
    SELECT existing.pubname,
           CASE WHEN tablename IS NULL THEN format('tables must include %I.outbox_events', schema)
                WHEN NOT pubinsert THEN 'publish must include insert'
                WHEN prqual IS NOT NULL THEN 'the row filter must be unset'
                WHEN prattrs IS NOT NULL THEN 'the column list must be unset'
           END AS problem
    FROM pg_publication existing
    LEFT JOIN pg_publication_tables member
           ON member.pubname = existing.pubname AND schemaname = schema AND tablename = 'outbox_events'
    LEFT JOIN pg_publication_rel ON prpubid = existing.oid AND prrelid = to_regclass('outbox_events')
    -- Under another name it must list the table: FOR ALL TABLES would send the whole database to
    -- the relay.
    WHERE existing.pubname = publication OR (prrelid IS NOT NULL AND pubinsert AND prqual IS NULL AND prattrs IS NULL)
    ORDER BY problem NULLS FIRST, existing.pubname <> publication, existing.pubname
    LIMIT 1
) best ON true
