#!/bin/sh
# Prepares PgBouncer's password lookups. No other container of the pod gets the superuser's password.
set -eu
umask 077
printf '"quorate_pgbouncer" "%s"\n' "$(sed 's/"/""/g' /etc/quorate/secrets/pgbouncer)" >/run/pgbouncer/users.txt

PGPASSWORD=$(cat /etc/quorate/secrets/superuser)
export PGPASSWORD
trap 'exit 143' TERM
until primary=$(quoratectl --config-file /etc/quorate/config/router.yml dsn) &&
  psql --no-psqlrc --quiet --tuples-only --file "${0%/*}/pgbouncer-auth.sql" "$primary user=postgres dbname=postgres connect_timeout=5"; do
  echo "waiting for the primary" >&2
  sleep 2
done
