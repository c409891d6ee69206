# shellcheck shell=sh
# probe.sh SECONDS PGBACKREST_OPTION...: fails unless the repository responds within that time.
#
# pgBackRest retries an unreachable repository for minutes, and PostgreSQL waits for it before it streams, promotes or exits.
limit=$1
shift

# A promotion asks for several files, and waits only for the first. The path is relative to the data directory.
failed_at=pg_stat_tmp/repository-probe-$limit
age=$(($(date +%s) - $(date -r "$failed_at" +%s 2>/dev/null || echo 0)))
if [ "$age" -ge 0 ] && [ "$age" -lt 20 ]; then
  exit 1
fi

timeout --foreground --signal=KILL "$limit" pgbackrest "$@" repo-ls archive >/dev/null 2>&1
# pgBackRest reports any other error itself, when it is asked for the file.
if [ $? = 137 ]; then
  echo "the backup repository has not responded within $limit s" >&2
  touch "$failed_at" 2>/dev/null
  exit 1
fi
