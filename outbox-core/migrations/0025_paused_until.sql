-- A pause is in the memory of one instance, so outboxctl could not say why its events wait.
ALTER TABLE parked_events ADD COLUMN paused_until timestamptz;
