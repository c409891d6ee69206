#!/bin/sh
# member-api.sh GROUP RESOURCE: prints a resource of the pod's namespace, as JSON. The image has no HTTP client.
set -eu
account=/var/run/secrets/kubernetes.io/serviceaccount
host=$KUBERNETES_SERVICE_HOST
case $host in
  *[a-z]*) verify=-verify_hostname ;;
  *) verify=-verify_ip ;;
esac

# An HTTP/1.0 response is not chunked. s_client writes its progress to stderr.
response=$(
  printf 'GET /%s/namespaces/%s/%s HTTP/1.0\r\nHost: %s\r\nAuthorization: Bearer %s\r\n\r\n' \
    "$1" "$(cat $account/namespace)" "$2" "$host" "$(cat $account/token)" |
    timeout 3 openssl s_client -quiet -verify_return_error -CAfile $account/ca.crt "$verify" "$host" \
      -connect "$host:$KUBERNETES_SERVICE_PORT" 2>/dev/null
) || response="no response, or an untrusted certificate"

case $response in
  'HTTP/1.'?' 200 '*) printf '%s\n' "$response" | sed '1,/^\r$/d' ;;
  *)
    printf 'cannot read %s: %s\n' "$2" "$(printf '%s\n' "$response" | sed 's/\r//; q')" >&2
    exit 1
    ;;
esac
