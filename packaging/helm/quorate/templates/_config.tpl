{{/* With a client certificate, `insecure` skips only the host name check; the chain is still verified. */}}
{{- define "quorate.ctlTls" -}}
cacert: /etc/quorate/tls/ca.crt
certfile: /etc/quorate/tls/tls.crt
keyfile: /etc/quorate/tls/tls.key
insecure: true
{{- end }}

{{- define "quorate.hba" -}}
{{- $host := ternary "hostssl" "host" (and .Values.tls.enabled .Values.tls.required) -}}
- local all postgres peer
- host all postgres 127.0.0.1/32 scram-sha-256
- host replication replicator 127.0.0.1/32 scram-sha-256
{{- range .Values.postgresql.hba }}
- {{ quote . }}
{{- end }}
- {{ $host }} all all all scram-sha-256
- {{ $host }} replication replicator all scram-sha-256
{{- end }}

{{- define "quorate.agentDefaults" -}}
scope: {{ include "quorate.name" . | quote }}
kubernetes:
  labels: {application: quorate}
  {{- if eq .Values.store "endpoints" }}
  use_endpoints: true
  ports: [{name: postgresql, port: 5432}]
  {{- end }}
restapi:
  listen: 0.0.0.0:8008
  authentication: {username: admin}
  {{- if .Values.tls.enabled }}
  certfile: /etc/quorate/tls/tls.crt
  keyfile: /etc/quorate/tls/tls.key
  cafile: /etc/quorate/tls/ca.crt
  verify_client: {{ ternary "optional" "none" .Values.tls.required }}
ctl: {{- include "quorate.ctlTls" . | nindent 2 }}
  {{- end }}
postgresql:
  listen: 0.0.0.0:5432
  data_dir: /var/lib/postgresql/data/pgdata
  pgpass: /tmp/pgpass
  authentication:
    {{- range $user, $name := dict "superuser" "postgres" "replication" "replicator" }}
    {{ $user }}:
      username: {{ $name }}
      {{- if $.Values.tls.enabled }}
      sslmode: {{ include "quorate.sslmode" $ }}
      sslrootcert: /etc/quorate/tls/ca.crt
      {{- end }}
    {{- end }}
  {{- if .Values.tls.enabled }}
  parameters: {ssl: "on", ssl_cert_file: /etc/quorate/tls/tls.crt, ssl_key_file: /etc/quorate/tls/tls.key}
  {{- end }}
{{- if .Values.postgresql.manageHba }}
  pg_hba: {{- include "quorate.hba" . | nindent 4 }}
{{- else }}
bootstrap:
  dcs:
    postgresql:
      pg_hba: {{- include "quorate.hba" . | nindent 8 }}
{{- end }}
quorate:
  secret_files:
    postgresql.authentication.superuser.password: /etc/quorate/secrets/superuser
    postgresql.authentication.replication.password: /etc/quorate/secrets/replication
    restapi.authentication.password: /etc/quorate/secrets/restapi
{{- end }}

{{- define "quorate.agentConfig" -}}
{{- $values := deepCopy .Values }}
{{- $config := mustMergeOverwrite (include "quorate.agentDefaults" . | fromYaml) (pick $values "bootstrap") }}
{{- $config = mustMergeOverwrite $config (include "quorate.backupSettings" . | fromYaml) }}
{{- with $values.postgresql.parameters }}
{{- $config = mustMergeOverwrite $config (dict "postgresql" (dict "parameters" .)) }}
{{- end }}
{{- mustMergeOverwrite $config ($values.config | default dict) | toYaml }}
{{- end }}

{{/* Not empty if an installed release has other values under `bootstrap`. */}}
{{- define "quorate.bootstrapHasChanged" -}}
{{- $name := include "quorate.name" . }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $installed := lookup "v1" "ConfigMap" $.Release.Namespace (print $name "-setup") | dig "data" "bootstrap.yml" "" | fromYaml }}
{{- if and $installed.bootstrap (not (deepEqual $installed.bootstrap (include "quorate.agentConfig" $ | fromYaml).bootstrap)) }}true{{ end }}
{{- end }}
{{- end }}

{{/* How a pod that is no member finds the cluster. */}}
{{- define "quorate.storeConfig" -}}
scope: {{ include "quorate.name" . | quote }}
kubernetes:
  namespace: {{ quote .Release.Namespace }}
  labels: {application: quorate}
  use_endpoints: {{ eq .Values.store "endpoints" }}
{{- end }}

{{- define "quorate.routerConfig" -}}
{{- $databases := .Values.pgbouncer.databases | default (dict "*" "") }}
{{- with (.Values.database).name }}
{{- if not (or (hasKey $databases "*") (hasKey ($.Values.pgbouncer.replicaDatabases | default dict) .)) }}
{{- $databases = mustMergeOverwrite (dict . "") $databases }}
{{- end }}
{{- end }}
{{- include "quorate.storeConfig" . }}
ctl:
  authentication: {username: admin}
  {{- if .Values.tls.enabled }}
  {{- include "quorate.ctlTls" . | nindent 2 }}
  {{- end }}
quorate:
  secret_files:
    ctl.authentication.password: /etc/quorate/secrets/restapi
  router:
    include: /run/pgbouncer/databases.ini
    console: host=/run/pgbouncer port=6432
    databases:
      quorate_auth: dbname=postgres pool_size=2
      {{- toYaml $databases | nindent 6 }}
    {{- with .Values.pgbouncer.replicaDatabases }}
    replica_databases: {{- toYaml . | nindent 6 }}
    {{- end }}
{{- end }}

{{- define "quorate.pgbouncerDefaults" -}}
listen_addr: "*"
listen_port: 6432
unix_socket_dir: /run/pgbouncer
pool_mode: transaction
server_login_retry: 1
ignore_startup_parameters: extra_float_digits
auth_type: scram-sha-256
auth_file: /run/pgbouncer/users.txt
auth_user: quorate_pgbouncer
auth_dbname: quorate_auth
auth_query: SELECT * FROM quorate_pgbouncer.lookup($1)
{{- if .Values.tls.enabled }}
client_tls_sslmode: {{ ternary "require" "prefer" .Values.tls.required }}
client_tls_cert_file: /etc/quorate/tls/tls.crt
client_tls_key_file: /etc/quorate/tls/tls.key
server_tls_sslmode: {{ include "quorate.sslmode" . }}
server_tls_ca_file: /etc/quorate/tls/ca.crt
{{- end }}
{{- end }}

{{- define "quorate.pgbouncerConfig" -}}
%include /run/pgbouncer/databases.ini

[pgbouncer]
{{- range $key, $value := mustMergeOverwrite (include "quorate.pgbouncerDefaults" . | fromYaml) (.Values.pgbouncer.settings | default dict) }}
{{- /* PgBouncer's booleans are 0 and 1, and a template prints a large number with an exponent. */}}
{{ $key }} = {{ if kindIs "string" $value }}{{ $value }}{{ else if kindIs "bool" $value }}{{ int $value }}{{ else }}{{ toJson $value }}{{ end }}
{{- end }}
{{- end }}
