-- Lets the function work under SERIALIZABLE, and for a key with any collation.
CREATE OR REPLACE FUNCTION outbox_next_sequence(aggregate_type text, aggregate_id text) RETURNS bigint
LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
#variable_conflict use_column
DECLARE
    assigned bigint;
BEGIN
    INSERT INTO outbox_sequences AS stored
    VALUES ($1, $2, 1 + coalesce((
        SELECT aggregate_sequence FROM outbox_events event
        -- The arguments have the collation of the caller's column, which may conflict with ours.
        WHERE (aggregate_type, aggregate_id) = ($1 COLLATE "C", $2 COLLATE "C")
          -- Under SERIALIZABLE this read would lock a page of the index, and the appends to other
          -- aggregates on that page would fail. The counter alone decides at that level.
          AND current_setting('transaction_isolation') <> 'serializable'
          -- A change that a restore has lost must still get its old sequence. Otherwise nothing would
          -- stop a new change of the stale row, and no handler could make the lost change again.
          AND NOT EXISTS (SELECT FROM recovered_events WHERE event_id = event.event_id AND resolved_at IS NULL)
        ORDER BY aggregate_sequence DESC
        LIMIT 1
    ), 0))
    ON CONFLICT (aggregate_type, aggregate_id) DO UPDATE
    SET last_sequence = greatest(stored.last_sequence + 1, excluded.last_sequence)
    RETURNING last_sequence INTO assigned;
    RETURN assigned;
END
$$;
