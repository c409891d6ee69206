#!/bin/sh
# Waits for a primary, and creates the application's role and database there.
set -eu
PGPASSWORD=$(cat /etc/quorate/secrets/superuser)
export PGPASSWORD PGCONNECT_TIMEOUT=5
trap 'exit 143' TERM

create() {
  primary=$(quoratectl --config-file "${0%/*}/quoratectl.yml" dsn) || return
  result=$(psql --no-psqlrc --quiet --tuples-only --no-align --file "${0%/*}/database-create.sql" \
    "$primary user=postgres dbname=postgres target_session_attrs=read-write")
}

until create; do
  # psql exits with 3 after an error in a statement.
  [ $? != 3 ] || exit 1
  echo "waiting for the primary" >&2
  sleep 2
done

# Applications may be using the password of a role that existed before, so it is only verified.
case $result in *'unmanaged role'*)
  PGUSER=$(cat /etc/quorate/database/username)
  PGDATABASE=$(cat /etc/quorate/database/dbname)
  PGPASSWORD=$(cat /etc/quorate/secrets/owner)
  export PGUSER PGDATABASE
  if ! psql --no-psqlrc --quiet --command '' "$primary"; then
    printf 'the chart did not create the role %s and leaves its password alone: put that into database.existingSecret\n' "$PGUSER" >&2
    exit 1
  fi
  ;;
esac
echo "the database is ready"
