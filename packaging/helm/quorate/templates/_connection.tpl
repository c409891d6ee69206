{{/* The settings with which applications connect. Each template takes the root context, and whether the host is PgBouncer. */}}

{{- define "quorate.address" -}}
{{ include "quorate.name" (first .) }}{{ ternary "-pgbouncer" "" (last .) }}.{{ (first .).Release.Namespace }}.svc
{{- end }}

{{/* The parameters of a URI that end no healthy session. A login through PgBouncer waits while the router holds the clients. */}}
{{- define "quorate.loginParameters" -}}
{{- $tls := (first .).Values.tls -}}
connect_timeout={{ ternary 35 10 (last .) }}{{ if and $tls.enabled $tls.required }}&sslmode=require{{ end }}
{{- end }}

{{/* With these, libpq gives up a host that has acknowledged nothing for half of `ttl`, as with the settings of `quorate init`. */}}
{{- define "quorate.libpqParameters" -}}
{{- $ttl := (((first .).Values.bootstrap).dcs).ttl | int | default 30 }}
{{- $limit := div $ttl 2 | max 3 | min 60 }}
{{- $idle := div $limit 2 }}
{{- include "quorate.loginParameters" . -}}
&keepalives_idle={{ $idle }}&keepalives_interval=1&keepalives_count={{ sub $limit $idle }}&tcp_user_timeout={{ mul $limit 1000 }}
{{- end }}

{{/* Takes the root context. The strings lead to PgBouncer, if there is one. */}}
{{- define "quorate.connectionNotes" -}}
{{- $pooled := .Values.pgbouncer.enabled }}
{{- $entry := list . $pooled }}
{{- $host := include "quorate.address" $entry }}
{{- $database := (.Values.database).name | default "postgres" }}
{{- $libpq := include "quorate.libpqParameters" $entry }}
{{- $jdbc := print "connectTimeout=10&tcpKeepAlive=true" (ternary "&prepareThreshold=0" "" $pooled) }}
{{- $jdbc = print $jdbc (ternary "&sslmode=require" "" (and .Values.tls.enabled .Values.tls.required)) -}}
With these settings, libpq and psycopg detect a dead node. Add the user and the password:
  host={{ $host }} port=5432 dbname={{ $database }} {{ replace "&" " " $libpq }}
  postgresql://{{ $host }}:5432/{{ $database }}?{{ $libpq }}
For bulk loads and dumps, omit tcp_user_timeout{{ if $pooled }} and connect to the primary{{ end }}.
{{ if $pooled }}PgBouncer detects a dead primary for pgJDBC, asyncpg and node-postgres. They do not detect the loss of its own node:
{{- else }}pgJDBC, asyncpg and node-postgres do not detect a dead node, so set pgbouncer.enabled for them:
{{- end }}
  jdbc:postgresql://{{ $host }}:5432/{{ $database }}?{{ $jdbc }}
{{- end }}
