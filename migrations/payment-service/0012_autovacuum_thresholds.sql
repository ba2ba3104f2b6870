-- Autovacuum leaves a table alone until it has had 2,000 changes. Without these thresholds:
--
-- 1. Autovacuum sees 60 payments, so PostgreSQL plans to read the whole table for each lookup.
-- 2. A burst adds 15,000 rows, but each connection keeps its plan until autovacuum's next visit.
--
-- A table that autovacuum has never seen, or that has grown, gets plans that use its indexes.
ALTER TABLE payments SET (
    autovacuum_analyze_threshold = 2000, autovacuum_vacuum_threshold = 2000, autovacuum_vacuum_insert_threshold = 2000
);
