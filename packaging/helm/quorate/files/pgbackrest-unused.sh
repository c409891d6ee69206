# shellcheck shell=sh
# unused.sh STANZA PGBACKREST_OPTION...: fails if the repository has that stanza.
#
# All copies of a cluster have one system identifier, so pgBackRest would let them archive together and expire each other's backups.
stanza=$1
shift

if ! files=$(pgbackrest "$@" repo-ls "backup/$stanza"); then
  echo "$files" >&2
  exit 1
fi
case $files in *backup.info*)
  echo "ERROR: the new cluster's repository already has backups of $stanza. Recover from those, choose another repository, or confirm" \
    "that their cluster is permanently gone (--reuse-repo, or the chart's recovery.reuseRepository)" >&2
  exit 1
  ;;
esac
