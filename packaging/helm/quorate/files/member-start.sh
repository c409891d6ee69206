#!/bin/sh
# Starts the agent with its priority as a successor and as a synchronous standby.
#
# A pod of a newer revision ranks first, because a rolling update does not replace it again. Within a revision the lower ordinal ranks
# first, because an update and a scale-down reach it last.
set -eu
chart=${0%/*}
config=/tmp/quorate.d

# Pods of the previous chart and image also run this script if they restart during an upgrade. So the pod's own settings decide, and not
# the files next to it, and the program may lack `pod-revision`.
backs_up=$(sed -n '/^quorate:/,/^[^ ]/{/^  backup:/p;}' /etc/quorate/quorate.yml)
recovers=${POD_HAS_RECOVERY_SOURCE:-}

revision=$(quorate pod-revision --controller-revision "$POD_REVISION" /etc/quorate/quorate.yml) || revision=
[ -n "$revision" ] || echo "the pod's revision is unknown, so it gets the priority of the first one" >&2
priority=$((${revision:-1} * 1000 - ${PATRONI_NAME##*-}))

# Later files take precedence.
mkdir -p $config
echo "tags: {failover_priority: $priority, sync_priority: $priority}" >$config/1-priority.yml
# With a recovery, no pod may create an empty database, and only the first one restores the backup.
if [ ! -e "$chart/recovery.yml" ]; then
  ln -sf "$chart/bootstrap.yml" $config/2-bootstrap.yml
  if [ -n "$backs_up" ] && [ -e "$chart/retention.yml" ]; then
    cp "$chart/retention.yml" $config/2-retention.yml
  fi
elif [ -n "$recovers" ] && [ "${PATRONI_NAME##*-}" = 0 ]; then
  ln -sf "$chart/recovery.yml" $config/2-bootstrap.yml
fi
ln -sf /etc/quorate/quorate.yml $config/3-quorate.yml

# A volume keeps the version with which it was filled. The agent itself switches to the programs of an upgrade.
volume=/var/lib/postgresql/data
if [ ! -e $volume/pgdata/PG_VERSION ] && [ ! -e $volume/pgdata.cutover ]; then
  rm -f $volume/version
  if [ -e "$chart/version" ]; then
    version=$(cat "$chart/version")
    [ -d "/usr/lib/postgresql/$version" ] || { echo "the image has no PostgreSQL $version: correct postgresql.version" >&2; exit 1; }
    echo "$version" >$volume/version
  fi
fi
[ ! -e $volume/version ] || PATH=/usr/lib/postgresql/$(cat $volume/version)/bin:$PATH
exec quorate $config
