-- Only version 0.1.0 used these. If that version still runs, upgrade to 0.2.0 first.
ALTER TABLE charge_intents DROP COLUMN closed_charges, DROP COLUMN is_refund_pending;
DROP INDEX charge_intents_closed;
DROP FUNCTION epoch_first_seen_at, capture_is_published;
DROP TABLE database_epochs;
