#!/bin/sh
# Writes HAProxy's configuration from the member keys, and reloads HAProxy when it changes. It needs etcdctl and jq.
# If the REST API uses TLS, add `check-ssl verify required ca-file FILE` to `default-server`.
export ETCDCTL_ENDPOINTS=10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379
cluster=/service/demo
file=/etc/haproxy/haproxy.cfg

# The template; $1 holds one JSON object per member.
render() {
  cat <<END
defaults
    mode tcp
    timeout connect 4s
    timeout client 30m
    timeout server 30m
    timeout check 2s

listen writes
    bind *:5000
    option httpchk OPTIONS /primary
    http-check expect status 200
    default-server inter 1s fastinter 200ms fall 3 rise 1 on-marked-down shutdown-sessions
END
  echo "$1" | jq -r '[.conn_url, .api_url] | map(split("/")[2])
    | "    server \(.[0]) \(.[0]) maxconn 300 check port \(.[1] | split(":")[1])"'
}

while sleep 2; do
  # Keep the current file if the store is unreachable or lists no members.
  members=$(etcdctl get --prefix --print-value-only "$cluster/members/") || continue
  [ -n "$members" ] || continue
  render "$members" > "$file.new"
  if ! cmp -s "$file.new" "$file" && haproxy -c -q -f "$file.new"; then
    mv "$file.new" "$file"
    systemctl reload haproxy
  fi
done
