-- True if the subscription had no handler for the event's type, so that the event only took its
-- sequence. A later release may add the handler, and an operator could then no longer tell.
ALTER TABLE processed_events ADD COLUMN is_skipped boolean NOT NULL DEFAULT false;
