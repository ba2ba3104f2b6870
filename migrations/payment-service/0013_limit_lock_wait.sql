-- Makes the statement that calls it wait at most 100 ms for a locked row, and returns true. A handler's
-- `call` runs its statements on the pool, outside the handler's transaction and its lock timeout. Without
-- this function, a statement would keep its connection for ten seconds, and other orders would wait
-- for that connection, or for the other intents of the statement. A transaction with `SET LOCAL` would
-- cost two more round trips.
CREATE FUNCTION limit_lock_wait() RETURNS boolean
LANGUAGE sql AS $$ SELECT set_config('lock_timeout', '100ms', true) IS NOT NULL $$;
