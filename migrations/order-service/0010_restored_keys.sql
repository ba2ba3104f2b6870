-- A key that the repairer has brought back has no request, because an event cannot say what the client
-- had sent. Version 0.8.0 answers a repeat of such a key with 500, so its client does not choose a new key.
ALTER TABLE idempotency_keys ALTER request DROP NOT NULL;
