{{- /* Mistakes that the schema cannot detect or explain. This file renders no object. */}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,50}[a-z0-9])?$" .Release.Name) }}
{{- fail "the release name must start with a letter and have at most 52 lowercase letters, digits and hyphens" }}
{{- end }}

{{- $clusterWide := list "max_connections" "max_locks_per_transaction" "max_worker_processes" "max_prepared_transactions" "wal_level"
  "track_commit_timestamp" "max_wal_senders" "max_replication_slots" "wal_keep_size" "wal_log_hints" "hot_standby" }}
{{- range keys .Values.postgresql.parameters }}
{{- if has (lower .) $clusterWide }}
{{- fail (printf "%s is cluster-wide: set it in bootstrap.dcs.postgresql.parameters, or later with `quoratectl edit-config`" .) }}
{{- end }}
{{- end }}

{{- if and .Values.tls.existingSecret (not .Values.tls.enabled) }}
{{- fail "tls.existingSecret has no effect without tls.enabled" }}
{{- end }}

{{- if and .Values.pgbouncer.enabled (semverCompare "<1.29.0-0" .Capabilities.KubeVersion.Version) }}
{{- fail "pgbouncer.enabled needs the sidecar containers of Kubernetes 1.29" }}
{{- end }}

{{- with lookup "v1" "Service" .Release.Namespace .Release.Name }}
{{- if ne $.Values.store (ternary "endpoints" "configmaps" (empty .spec.selector)) }}
{{- fail "store cannot change: old and new pods would not see each other, and each group would elect a primary" }}
{{- end }}
{{- end }}

{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- $running := dig "spec" "template" "metadata" "annotations" "quorate.yml" "" . | fromYaml }}
{{- $serves := dig "restapi" "certfile" "" $running }}
{{- $requires := eq (dig "postgresql" "authentication" "replication" "sslmode" "" $running) "verify-ca" }}
{{- $tls := $.Values.tls }}
{{- if and .status.readyReplicas (or (and $tls.enabled $tls.required (not $serves)) (and $requires (not $tls.enabled))) }}
{{- fail "old and new pods could not replicate: upgrade with tls.enabled=true and tls.required=false first" }}
{{- end }}
{{- end }}
