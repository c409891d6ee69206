# shellcheck shell=sh
# archive.sh PGBACKREST_OPTION... FILE: archives a WAL file, and keeps the error for backup.sh. It runs in the data directory.
output=$(pgbackrest archive-push "$@" 2>&1)
status=$?
[ -z "$output" ] || printf '%s\n' "$output" >&2
if [ $status = 0 ]; then
  rm -f pg_stat_tmp/archiver-error
else
  printf '%s\n' "$output" >pg_stat_tmp/archiver-error
fi
exit $status
