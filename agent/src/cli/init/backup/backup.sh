# shellcheck shell=sh
# The agent runs this on the primary, with pgBackRest's options as arguments and libpq's variables in the environment.
set -eu
set -- "$@" --pg1-path="$PGDATA" --pg1-port="$PGPORT"

# Later, a missing stanza means that the repository is gone or not mounted. A new one would hide that.
if [ "$QUORATE_FIRST_BACKUP" = true ]; then
  pgbackrest "$@" stanza-create
fi
exec pgbackrest "$@" --type=full --log-level-console=detail backup
