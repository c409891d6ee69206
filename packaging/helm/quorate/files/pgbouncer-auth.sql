-- Creates the role and the function with which PgBouncer looks up passwords. Each PgBouncer pod runs this before it starts.
\set ON_ERROR_STOP on
\set password `cat /etc/quorate/secrets/pgbouncer`
-- Keeps the password out of the log and the statistics.
SET log_statement = none;
SET log_min_error_statement = panic;
SET log_min_duration_statement = -1;
SET log_min_duration_sample = -1;
SET log_transaction_sample_rate = 0;
SET pg_stat_statements.track_utility = off;
SET search_path = pg_catalog;

BEGIN;
SELECT FROM pg_advisory_xact_lock(hashtext('quorate_pgbouncer'));
SELECT 'CREATE ROLE quorate_pgbouncer' WHERE to_regrole('quorate_pgbouncer') IS NULL \gexec
ALTER ROLE quorate_pgbouncer LOGIN PASSWORD :'password';
CREATE SCHEMA IF NOT EXISTS quorate_pgbouncer;
CREATE OR REPLACE FUNCTION quorate_pgbouncer.lookup(text) RETURNS TABLE (username name, password text)
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
AS 'SELECT rolname, rolpassword FROM pg_authid
    WHERE rolname = $1 AND rolcanlogin AND NOT rolsuper AND NOT rolreplication AND coalesce(rolvaliduntil > now(), true)';
REVOKE ALL ON FUNCTION quorate_pgbouncer.lookup FROM PUBLIC;
GRANT CONNECT ON DATABASE postgres TO quorate_pgbouncer;
GRANT USAGE ON SCHEMA quorate_pgbouncer TO quorate_pgbouncer;
GRANT EXECUTE ON FUNCTION quorate_pgbouncer.lookup TO quorate_pgbouncer;
COMMIT;
