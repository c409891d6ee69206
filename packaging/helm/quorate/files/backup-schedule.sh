#!/bin/sh
# backup-schedule.sh SCHEDULE: waits for the cluster, and sets its schedule. An empty one is removed.
set -eu
trap 'exit 143' TERM

ctl() {
  quoratectl --config-file "${0%/*}/quoratectl.yml" "$@"
}

until ctl dsn >/dev/null; do
  echo "waiting for the primary" >&2
  sleep 2
done
ctl edit-config --force --set "quorate.backup_schedule=${1:+\"$1\"}"
