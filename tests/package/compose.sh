#!/usr/bin/env bash
# Runs the services of the Compose file with buildah, and switches over. A step of `tests/package/run image`, in namespaces of its own.
# Loopback addresses replace the Compose network.
#
#   compose.sh LOG_DIRECTORY BUILDAH_COMMAND...
set -euo pipefail
[ $$ = 1 ] || { echo "error: run this through \`make test-image\`" >&2; exit 2; }
logs=$1
buildah=("${@:2}")
cd packaging/compose
ip link set lo up

in_node() { # in_node NAME COMMAND...
  local environment
  mapfile -t environment < <(yq -r ".services.$1.environment | to_entries[] | \"--env=\(.key)=\(.value)\"" compose.yaml |
    sed 's/[$]{QUORATE_PASSWORD.*}/secret/')
  "${buildah[@]}" run "${environment[@]}" --volume "$PWD/quorate.yml:/etc/quorate/quorate.yml:ro" "$1" "${@:2}"
}

# wait_for JQ_CONDITION, on the member list.
wait_for() {
  local deadline=$((SECONDS + 120))
  until in_node node1 quoratectl list --format json 2>"$logs/ctl.log" | jq --exit-status --null-input "input | $1" >/dev/null 2>&1; do
    [ $SECONDS -lt $deadline ] || { echo "timed out: $1"; tail -n 30 "$logs"/*.log; return 1; }
    sleep 0.2
  done
}

for node in node1 node2 node3; do
  "${buildah[@]}" from --pull-never --name $node --add-host=node{1:127.0.0.11,2:127.0.0.12,3:127.0.0.13} localhost/quorate >/dev/null
done
for node in node1 node2 node3; do
  in_node $node quorate /etc/quorate/quorate.yml >"$logs/$node.log" 2>&1 &
done

settled='([.[].Role] | sort) == ["Leader", "Replica", "Sync Standby"] and ([.[].State] | sort) == ["running", "streaming", "streaming"]'
wait_for "$settled"
in_node node1 quoratectl switchover --force
wait_for "$settled and all(.TL == 2)"
in_node node1 env PGPASSWORD=secret psql 'host=node1,node2,node3 user=postgres target_session_attrs=read-write' --command 'CREATE TABLE t ()'
