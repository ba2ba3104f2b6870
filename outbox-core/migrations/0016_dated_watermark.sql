-- Retention's watermark gets a time. Its stream sequence may count in a stream that has been replaced
-- since a backup, and would then make the changes that a restore has lost look deleted on purpose.

-- The same order of locks as retention's, so that the two cannot deadlock.
LOCK TABLE outbox_deliveries IN SHARE ROW EXCLUSIVE MODE;

ALTER TABLE outbox_retention_watermark ADD COLUMN appended_until timestamptz;

-- Retention deletes the oldest events first, except for recovered ones. The last mark is a better bound
-- than now(), because this database may be a backup that has just been restored.
UPDATE outbox_retention_watermark SET appended_until = coalesce((
    SELECT published_at FROM outbox_deliveries delivery
    WHERE published_at IS NOT NULL AND NOT EXISTS (SELECT FROM recovered_events WHERE event_id = delivery.event_id)
    ORDER BY published_at DESC
    LIMIT 1
), now())
WHERE stream_sequence > 0;

-- Keeps `appended_until` up to date, whichever program deletes the events.
CREATE FUNCTION outbox_deliveries_date_watermark() RETURNS trigger
LANGUAGE plpgsql AS $$
DECLARE
    latest timestamptz;
BEGIN
    SELECT max(created_at) INTO latest FROM deleted
    WHERE stream_sequence <= (SELECT stream_sequence FROM outbox_retention_watermark);
    IF latest IS NOT NULL THEN
        UPDATE outbox_retention_watermark SET appended_until = greatest(appended_until, latest);
    END IF;
    RETURN NULL;
END
$$;

CREATE TRIGGER outbox_deliveries_date_watermark AFTER DELETE ON outbox_deliveries REFERENCING OLD TABLE AS deleted
    FOR EACH STATEMENT EXECUTE FUNCTION outbox_deliveries_date_watermark();

DO $$
BEGIN
    EXECUTE format('ALTER FUNCTION outbox_deliveries_date_watermark SET search_path = %I', current_schema());
END
$$;
