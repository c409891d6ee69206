-- Creates the application's role and database. It changes no role or database that it did not create.
\set ON_ERROR_STOP on
\set database `cat /etc/quorate/database/dbname`
\set owner `cat /etc/quorate/database/username`
\set password `cat /etc/quorate/secrets/owner`
\set mark 'Managed by the Quorate chart'
-- Keeps the password out of the log and the statistics.
SET log_statement = none;
SET log_min_error_statement = panic;
SET log_min_duration_statement = -1;
SET log_min_duration_sample = -1;
SET log_transaction_sample_rate = 0;
SET pg_stat_statements.track_utility = off;
SET search_path = pg_catalog;
SET password_encryption = 'scram-sha-256';

SELECT FROM pg_advisory_lock(hashtext('quorate_database'));
SELECT format('DO %L', format('BEGIN RAISE USING MESSAGE = %L; END', format(
    'the database %I belongs to %I: change its owner, or set database.owner to that role', datname, pg_get_userbyid(datdba))))
FROM pg_database WHERE datname = :'database' AND pg_get_userbyid(datdba) <> :'owner' \gexec

BEGIN;
SELECT format('CREATE ROLE %I LOGIN', :'owner'), format('COMMENT ON ROLE %I IS %L', :'owner', :'mark')
WHERE NOT EXISTS (SELECT FROM pg_roles WHERE rolname = :'owner') \gexec
SELECT shobj_description(oid, 'pg_authid') IS NOT DISTINCT FROM :'mark' AS is_managed FROM pg_roles WHERE rolname = :'owner' \gset
\if :is_managed
ALTER ROLE :"owner" PASSWORD :'password';
\else
\echo unmanaged role
\endif
COMMIT;

SELECT format('CREATE DATABASE %I OWNER %I', :'database', :'owner')
WHERE NOT EXISTS (SELECT FROM pg_database WHERE datname = :'database') \gexec
