{{- /* Mistakes that the schema cannot detect or explain. This file renders no object. */}}
{{- $name := include "quorate.name" . }}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,50}[a-z0-9])?$" $name) }}
{{- fail (printf "the name %q, from the release name or its override, must start with a letter and have at most 52 lowercase letters, digits and hyphens" $name) }}
{{- end }}

{{- if .Release.IsUpgrade }}
{{- $path := dir .Template.BasePath }}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
{{- $isOfRelease := eq (dig "annotations" "meta.helm.sh/release-name" "" .metadata) $.Release.Name }}
{{- $isCluster := eq (dig "labels" "application" "" .metadata) "quorate" }}
{{- /* Chart 0.1.1 recorded no path, and allowed one cluster in a release. */}}
{{- $isOfChart := eq (dig "annotations" "quorate/chart-path" $path .metadata) $path }}
{{- if and $isOfRelease $isCluster $isOfChart (ne .metadata.name $name) }}
{{- fail (printf "the name cannot change from %s to %s, which would start an empty cluster: set fullnameOverride=%s" .metadata.name $name .metadata.name) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* An update that has not finished leaves pods that are older than the template. */}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $pods := list .spec.template }}
{{- range $ordinal := until (max .spec.replicas (dig "status" "replicas" 0 .) | int) }}
{{- $pods = append $pods (lookup "v1" "Pod" $.Release.Namespace (print $name "-" $ordinal)) }}
{{- end }}
{{- range $pods }}
{{- $isMember := eq (dig "metadata" "labels" "application" "" .) "quorate" }}
{{- range $container := dig "spec" "containers" list . }}
{{- /* Charts before 0.1.3 have another preStop hook, or none. */}}
{{- $hasOldChart := not (toJson $container.lifecycle | contains "quorate pre-stop") }}
{{- $hasOldImage := regexMatch `:0\.1\.[012]($|[-@])` $container.image }}
{{- if and $isMember (eq $container.name "quorate") (or $hasOldChart $hasOldImage) }}
{{- fail "the cluster has pods from before 0.1.3, which cannot run beside this version: first upgrade to the chart and the image of 0.1.3, and wait until all pods are replaced" }}
{{- end }}
{{- end }}
{{- end }}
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

{{- with .Values.database }}
{{- $owner := .owner | default .name | default "" }}
{{- if and (not .name) (or .owner .existingSecret) }}
{{- fail "database.owner and database.existingSecret have no effect without database.name" }}
{{- end }}
{{- if has .name (list "postgres" "template0" "template1" "pgbouncer" "quorate_auth") }}
{{- fail (printf "database.name cannot be %s, which is reserved" .name) }}
{{- end }}
{{- if or (has $owner (list "postgres" "replicator" "pgbouncer" "quorate_pgbouncer" "public" "none")) (hasPrefix "pg_" $owner) }}
{{- fail (printf "the role name %s is reserved: set database.owner to another" $owner) }}
{{- end }}
{{- if gt (len $owner) 63 }}
{{- fail "database.owner must have at most 63 bytes" }}
{{- end }}
{{- if eq (.existingSecret | default "") (print $name "-database") }}
{{- fail (printf "the chart writes the Secret %s: give database.existingSecret another name" .existingSecret) }}
{{- end }}
{{- end }}

{{- range $key, $values := pick .Values "backup" "recovery" }}
{{- if and ($values).existingClaim (($values).s3).bucket }}
{{- fail (printf "%s has two repositories: set either existingClaim or s3.bucket" $key) }}
{{- end }}
{{- if and (not (include "quorate.hasRepository" $values)) (or ($values).existingSecret ($values).time ($values).cluster) }}
{{- fail (printf "%s has no repository: set existingClaim or s3.bucket" $key) }}
{{- end }}
{{- end }}

{{- if and (include "quorate.hasRepository" .Values.backup) (include "quorate.hasRepository" .Values.recovery) }}
{{- $backup := .Values.backup }}
{{- $recovery := .Values.recovery }}
{{- /* A server can have several names, so the endpoint does not tell two repositories apart. */}}
{{- $from := $recovery.existingClaim | default (print "s3://" ($recovery.s3).bucket "/" (($recovery.s3).path | default "" | trimAll "/")) }}
{{- $to := $backup.existingClaim | default (print "s3://" ($backup.s3).bucket "/" (($backup.s3).path | default "" | trimAll "/")) }}
{{- if and (eq $from $to) (eq ($recovery.cluster | default $name) $name) (not $recovery.reuseRepository) }}
{{- fail "the former cluster may still use this repository: set recovery.reuseRepository if it is permanently gone, or back up elsewhere" }}
{{- end }}
{{- end }}

{{- if and .Values.pgbouncer.enabled (semverCompare "<1.29.0-0" .Capabilities.KubeVersion.Version) }}
{{- fail "pgbouncer.enabled needs the sidecar containers of Kubernetes 1.29" }}
{{- end }}

{{- with lookup "v1" "Service" .Release.Namespace $name }}
{{- if ne $.Values.store (ternary "endpoints" "configmaps" (empty .spec.selector)) }}
{{- fail "store cannot change: old and new pods would not see each other, and each group would elect a primary" }}
{{- end }}
{{- end }}

{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $running := dig "spec" "template" "metadata" "annotations" "quorate.yml" "" . | fromYaml }}
{{- $serves := dig "restapi" "certfile" "" $running }}
{{- $requires := eq (dig "postgresql" "authentication" "replication" "sslmode" "" $running) "verify-ca" }}
{{- $tls := $.Values.tls }}
{{- if and .status.readyReplicas (or (and $tls.enabled $tls.required (not $serves)) (and $requires (not $tls.enabled))) }}
{{- fail "old and new pods could not replicate: upgrade with tls.enabled=true and tls.required=false first" }}
{{- end }}
{{- end }}
