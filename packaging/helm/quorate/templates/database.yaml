{{- /* The text of a URI's component. */}}
{{- define "quorate.uriEscape" -}}
{{ urlquery . | replace "+" "%20" }}
{{- end }}

{{- define "quorate.databaseJob" -}}
{{- $name := print (include "quorate.name" .) "-database" }}
{{- $selector := include "quorate.componentSelector" (list . "database") -}}
metadata:
  labels: {{- include "quorate.podLabels" (list . $selector) | nindent 4 }}
  {{- with .Values.podAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  restartPolicy: Never
  serviceAccountName: {{ include "quorate.name" . | quote }}
  {{- include "quorate.pod" (dict "Values" .Values "selector" $selector) | nindent 2 }}
  containers:
    - name: setup
      {{- include "quorate.container" . | nindent 6 }}
      args: [sh, /etc/quorate/setup/database-setup.sh]
      {{- if .Values.tls.enabled }}
      env:
        - {name: PGSSLMODE, value: {{ include "quorate.sslmode" . }}}
        - {name: PGSSLROOTCERT, value: /etc/quorate/tls/ca.crt}
      {{- end }}
      resources: {{- toYaml (.Values.database.resources | default dict) | nindent 8 }}
      volumeMounts:
        - {name: setup, mountPath: /etc/quorate/setup}
        - {name: database, mountPath: /etc/quorate/database}
        - {name: passwords, mountPath: /etc/quorate/secrets}
        {{- if .Values.tls.enabled }}
        - {name: tls, mountPath: /etc/quorate/tls}
        {{- end }}
  volumes:
    - name: setup
      configMap: {name: {{ $name }}}
    - name: database
      secret:
        secretName: {{ $name }}
        items: [{key: dbname, path: dbname}, {key: username, path: username}]
    - name: passwords
      projected:
        defaultMode: 288 # 0440
        sources:
          - secret:
              name: {{ include "quorate.passwordsSecret" . }}
              items: [{key: superuser, path: superuser}]
          - secret:
              name: {{ .Values.database.existingSecret | default $name | quote }}
              items: [{key: password, path: owner}]
    {{- if .Values.tls.enabled }}
    - name: tls
      secret:
        secretName: {{ include "quorate.tlsSecret" . }}
        items: [{key: ca.crt, path: ca.crt}]
    {{- end }}
{{- end }}

{{- if (.Values.database).name }}
{{- $database := .Values.database }}
{{- $cluster := include "quorate.name" . }}
{{- $name := print $cluster "-database" }}
{{- $labels := include "quorate.labels" (list . (include "quorate.componentSelector" (list . "database"))) }}
{{- $owner := $database.owner | default $database.name }}
{{- $host := include "quorate.address" (list . false) }}
{{- $data := dict "dbname" $database.name "username" $owner "host" $host "port" "5432" }}
{{- $login := include "quorate.uriEscape" $owner }}
{{- if not $database.existingSecret }}
{{- $password := lookup "v1" "Secret" .Release.Namespace $name | dig "data" "password" "" | b64dec | default (randAlphaNum 32) }}
{{- $data = set $data "password" $password }}
{{- $login = print $login ":" (include "quorate.uriEscape" $password) }}
{{- end }}
{{- range $pooled := ternary (list false true) (list false) .Values.pgbouncer.enabled }}
{{- $entry := list $ $pooled }}
{{- $prefix := ternary "pgbouncer-" "" $pooled }}
{{- $uri := printf "postgresql://%s@%s:5432/%s?" $login (include "quorate.address" $entry) $database.name }}
{{- /* Drivers without libpq send unknown parameters to the server, which refuses them. So the keepalives have a key of their own. */}}
{{- $data = set $data (print $prefix "uri") (print $uri (include "quorate.loginParameters" $entry)) }}
{{- $data = set $data (print $prefix "libpq-uri") (print $uri (include "quorate.libpqParameters" $entry)) }}
{{- end }}
# Outlives the release, like the volumes.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "quorate.labels" (list . (include "quorate.selector" .)) | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
data:
  {{- range $key, $value := $data }}
  {{ $key }}: {{ b64enc $value | quote }}
  {{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
data:
  quoratectl.yml: |
    {{- include "quorate.storeConfig" . | nindent 4 }}
  {{- (.Files.Glob "files/database-*").AsConfig | nindent 2 }}
---
{{- $pod := include "quorate.databaseJob" . }}
# A Job is immutable, so each revision has its own. It is no hook: `--wait` would hold that back until the application is ready.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $cluster }}-db-{{ list .Release.Revision $database.name $owner $pod | toJson | sha256sum | trunc 7 }}
  labels: {{- $labels | nindent 4 }}
spec:
  template: {{- $pod | nindent 4 }}
{{- end }}
