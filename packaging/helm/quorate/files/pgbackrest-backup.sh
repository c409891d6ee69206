# shellcheck shell=sh
# The agent runs this on the primary, with pgBackRest's options as arguments and libpq's variables in the environment.
set -u
set -- "$@" --pg1-path="$PGDATA" --pg1-port="$PGPORT"

# Later, a missing stanza means that the repository is gone or not mounted. A new one would hide that.
if [ "$QUORATE_FIRST_BACKUP" = true ]; then
  pgbackrest "$@" stanza-create || exit
fi
pgbackrest "$@" --type=full --log-level-console=detail backup
status=$?

# With a full or read-only repository, pgBackRest reports only that the archiver is late.
if [ $status = 82 ] && [ -s pg_stat_tmp/archiver-error ]; then
  echo "The archiver reports:"
  tail -n 20 pg_stat_tmp/archiver-error
fi
exit $status
