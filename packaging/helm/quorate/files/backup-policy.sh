#!/bin/sh
# backup-policy.sh --set=KEY=VALUE...: waits for the cluster, and sets its backup policy. An empty value removes the key.
set -eu
trap 'exit 143' TERM

ctl() {
  quoratectl --config-file "${0%/*}/quoratectl.yml" "$@"
}

until ctl dsn >/dev/null; do
  echo "waiting for the primary" >&2
  sleep 2
done
ctl edit-config --force "$@"
