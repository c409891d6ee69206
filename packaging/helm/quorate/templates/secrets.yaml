{{- /* Both Secrets are generated once and outlive the release, like the volumes. */}}
{{- $labels := include "quorate.labels" (list . (include "quorate.selector" .)) }}
{{- if not .Values.existingSecret }}
{{- $name := print (include "quorate.name" .) "-passwords" }}
{{- $kept := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict }}
{{- if and (not $kept) (lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-0" (include "quorate.name" .))) }}
{{- fail (printf "the volumes exist without the Secret %s, and new passwords would not match their data: restore it, or set existingSecret" $name) }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
data:
  {{- range list "superuser" "replication" "restapi" "pgbouncer" }}
  {{ . }}: {{ get $kept . | default (randAlphaNum 32 | b64enc) | quote }}
  {{- end }}
{{- end }}

{{- if and .Values.tls.enabled (not .Values.tls.existingSecret) }}
{{- $name := print (include "quorate.name" .) "-tls" }}
{{- $data := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict }}
{{- if not (get $data "ca.crt") }}
{{- $ca := genCA (print (include "quorate.name" .) " CA") (max 7300 .Values.tls.days | int) }}
{{- $data = dict "ca.crt" (b64enc $ca.Cert) "ca.key" (b64enc $ca.Key) }}
{{- end }}
{{- if not (get $data "tls.crt") }}
{{- $hosts := append .Values.tls.extraNames "localhost" }}
{{- range list "%s" "%s-replicas" "%s-pgbouncer" "*.%s-members" }}
{{- $short := printf . (include "quorate.name" $) }}
{{- $long := print $short "." $.Release.Namespace }}
{{- $hosts = concat $hosts (list $short $long (print $long ".svc") (print $long ".svc." $.Values.tls.clusterDomain)) }}
{{- end }}
{{- $signed := genSignedCert (include "quorate.name" .) nil $hosts (int .Values.tls.days) (buildCustomCert (get $data "ca.crt") (get $data "ca.key")) }}
{{- $data = merge (dict "tls.crt" (b64enc $signed.Cert) "tls.key" (b64enc $signed.Key)) $data }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
data: {{- toYaml $data | nindent 2 }}
{{- end }}
