-- A timeout whose external call has started can no longer be cancelled or replaced, because the other system may have
-- acted. It frees its key for the next timeout.
ALTER TABLE inbox_timeouts
    ADD is_started boolean NOT NULL DEFAULT false,
    DROP CONSTRAINT inbox_timeouts_pkey,
    DROP CONSTRAINT inbox_timeouts_event_id_key,
    ADD PRIMARY KEY (event_id);

CREATE UNIQUE INDEX inbox_timeouts_one_per_key ON inbox_timeouts (key, event_type) WHERE NOT is_started;
