-- One database and one role for each service; no role can connect to another service's database.
-- psql's \gexec runs what the query before it returns, which is nothing if the object exists.

SELECT format('CREATE ROLE %I LOGIN PASSWORD %L', :'role', :'password')
WHERE NOT EXISTS (SELECT FROM pg_roles WHERE rolname = :'role') \gexec

-- A password keeps the number of iterations with which it was hashed. So if the role is older than the server's present
-- scram_iterations (see docker-compose.yml), set the password again. PostgreSQL 15 has no such setting, and changes nothing.
SELECT format('ALTER ROLE %I PASSWORD %L', rolname, :'password') FROM pg_authid
WHERE rolname = :'role' AND rolpassword NOT LIKE 'SCRAM-SHA-256$' || current_setting('scram_iterations', true) || ':%' \gexec

SELECT format('CREATE DATABASE %I OWNER %I', :'database', :'role')
WHERE NOT EXISTS (SELECT FROM pg_database WHERE datname = :'database') \gexec

-- By default every role may connect to every database.
REVOKE CONNECT, TEMPORARY ON DATABASE :"database", postgres FROM PUBLIC;

-- Reads the write-ahead log of this database for relays with RELAY=cdc. It has no table privileges,
-- but REPLICATION lets it copy the whole server, and its password is public. So each start closes its
-- login, unless a relay needs it.
\set reader :role _reader
SELECT format('CREATE ROLE %I REPLICATION PASSWORD ''reader-secret''', :'reader')
WHERE NOT EXISTS (SELECT FROM pg_roles WHERE rolname = :'reader') \gexec
ALTER ROLE :"reader" :reader_login;
GRANT CONNECT ON DATABASE :"database" TO :"reader";
