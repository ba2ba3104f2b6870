-- An index on text is sorted by the database's collation, which comes from the operating system. If
-- you move the data from an Alpine image to Debian's, for example, "a" and "B" change places. The
-- index then misses keys that it has, so a repeated request places a second order. "C" compares
-- bytes, and is the same everywhere.
--
-- This rebuilds the primary key's index, and requests that use the table wait meanwhile. If it fails
-- because a key is duplicated, the index was damaged already: see docs/operations.md.
ALTER TABLE idempotency_keys ALTER key TYPE text COLLATE "C";
