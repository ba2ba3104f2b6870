-- Finds the replication slot and the publication of this outbox. If a publication exists but would
-- leave events out, `problem` says what to change. The relay never changes a publication itself.
SELECT schema::text,
       -- PostgreSQL refuses a second slot with the same name, so only one relay can read the WAL.
       slot::text,
       -- `confirmed_flush_lsn` is NULL while a slot is being created. Such a slot does not count,
       -- because its creation may still fail, and polling would have waited for a reader in vain.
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
    -- A publication with another name than ours counts only if it lists the table explicitly,
    -- because one FOR ALL TABLES would send the changes of the whole database to the relay.
    WHERE existing.pubname = publication OR (prrelid IS NOT NULL AND pubinsert AND prqual IS NULL AND prattrs IS NULL)
    ORDER BY problem NULLS FIRST, existing.pubname <> publication, existing.pubname
    LIMIT 1
) best ON true
