-- Retention now removes a timeout's row of inbox_sequences together with its row of processed_events.
-- This removes the rows of timeouts that retention has passed already.
DELETE FROM inbox_sequences finished
WHERE consumer = 'timeouts' AND source = 'timeouts' AND last_sequence > 0
  AND NOT EXISTS (SELECT FROM processed_events WHERE consumer = 'timeouts' AND event_id = finished.last_event_id);
