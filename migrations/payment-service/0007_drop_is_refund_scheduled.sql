-- Only version 0.2.0 used this column. If that version still runs, upgrade to 0.3.0 first.
ALTER TABLE charge_intents DROP COLUMN is_refund_scheduled;
