{{/* Not empty if `backup` or `recovery`, which it takes, names a repository. */}}
{{- define "quorate.hasRepository" -}}
{{ or (.).existingClaim ((.).s3).bucket | default "" }}
{{- end }}

{{/* The lines of pgBackRest's configuration that locate a repository. Takes `backup` or `recovery`, and its name. */}}
{{- define "quorate.repository" -}}
{{- $values := first . -}}
[global]
{{- if $values.existingClaim }}
repo1-path=/var/lib/pgbackrest/{{ last . }}/repository
{{- else }}
{{- with $values.s3 }}
repo1-type=s3
repo1-s3-bucket={{ .bucket }}
repo1-path=/{{ trimAll "/" (.path | default "") }}
{{- $region := .region | default "us-east-1" }}
repo1-s3-region={{ $region }}
repo1-s3-endpoint={{ .endpoint | default (printf "s3.%s.amazonaws.com" $region) }}
{{- if and .endpoint (not (hasKey ($values.options | default dict) "repo1-s3-uri-style")) }}
repo1-s3-uri-style=path
{{- end }}
{{- end }}
{{- end }}
lock-path=/tmp/pgbackrest
spool-path=/tmp/pgbackrest
log-level-file=off
log-timestamp=n
{{- end }}

{{- define "quorate.pgbackrestConfig" -}}
{{- $days := .Values.backup.retentionDays | default 7 | int }}
{{- $defaults := dict "repo1-bundle" "y" "repo1-retention-full-type" "time" "repo1-retention-full" $days "compress-type" "zst" "start-fast" "y" }}
{{- include "quorate.repository" (list .Values.backup "backup") }}
{{- range $key, $value := mustMergeOverwrite $defaults (.Values.backup.options | default dict) }}
{{ $key }}={{ $value }}
{{- end }}

[{{ include "quorate.name" . }}]
pg1-path=/var/lib/postgresql/data/pgdata
{{- end }}

{{- define "quorate.recoveryConfig" -}}
{{- include "quorate.repository" (list .Values.recovery "recovery") }}
{{- range $key, $value := .Values.recovery.options }}
{{ $key }}={{ $value }}
{{- end }}
{{- end }}

{{/* The agents' settings for archiving and backups. */}}
{{- define "quorate.backupSettings" -}}
{{- $tool := print "pgbackrest --stanza=" (include "quorate.name" .) }}
{{- if include "quorate.hasRepository" .Values.backup -}}
postgresql:
  parameters:
    archive_mode: "on"
    archive_command: sh /etc/quorate/chart/pgbackrest-probe.sh 10 && sh /etc/quorate/chart/pgbackrest-archive.sh --stanza={{ include "quorate.name" . }} %p
    archive_timeout: 60s
  recovery_conf:
    restore_command: sh /etc/quorate/chart/pgbackrest-probe.sh 3 && {{ $tool }} archive-get %f "%p"
quorate:
  # All pods have the same repository, and the values may name a new one, so each backup may create the stanza.
  backup_command: env QUORATE_FIRST_BACKUP=true sh /etc/quorate/chart/pgbackrest-backup.sh --stanza={{ include "quorate.name" . }}
  restore_method: >-
    {{ $tool }} --pg1-path={datadir} --tablespace-map-all={tablespaces} --type={type} --target={target} --target-timeline={timeline} restore
  upgrade_hook: {{ $tool }} --no-online stanza-upgrade
{{- else if include "quorate.hasRepository" .Values.recovery -}}
postgresql:
  parameters: {archive_mode: "off"}
{{- end }}
{{- end }}

{{/* The settings with which the first pod creates the cluster from a backup. */}}
{{- define "quorate.recoverySettings" -}}
{{- $stanza := .Values.recovery.cluster | default (include "quorate.name" .) }}
{{- $files := "--config=/etc/pgbackrest/recovery.conf --config-include-path=/etc/pgbackrest/recovery.d" }}
{{- $target := ternary "" " --type=time --target={target}" (empty .Values.recovery.time) -}}
quorate:
  recovery:
    method: pgbackrest {{ $files }} --stanza={{ $stanza }} --pg1-path={datadir} --target-timeline={timeline}{{ $target }} restore
    {{- if and (include "quorate.hasRepository" .Values.backup) (not .Values.recovery.reuseRepository) }}
    precondition: sh /etc/quorate/chart/pgbackrest-unused.sh {{ include "quorate.name" . }}
    {{- end }}
    {{- with .Values.recovery.timeline }}
    target_timeline: {{ int . }}
    {{- end }}
    {{- with .Values.recovery.time }}
    target_time: {{ quote . }}
    {{- end }}
    dcs: {{ include "quorate.agentConfig" . | fromYaml | dig "bootstrap" "dcs" dict | toJson }}
{{- end }}

{{/* A member's mounts for both repositories. A recovery only reads. */}}
{{- define "quorate.repositoryMounts" -}}
{{- with .Values.backup }}
{{- if include "quorate.hasRepository" . }}
- {name: config, mountPath: /etc/pgbackrest/pgbackrest.conf, subPath: pgbackrest.conf}
{{- if .existingClaim }}
- {name: backup-repository, mountPath: /var/lib/pgbackrest/backup}
{{- end }}
{{- if .existingSecret }}
- {name: backup-secret, mountPath: /etc/pgbackrest/conf.d}
{{- end }}
{{- end }}
{{- end }}
{{- with .Values.recovery }}
{{- if include "quorate.hasRepository" . }}
- {name: config, mountPath: /etc/pgbackrest/recovery.conf, subPath: recovery.conf}
{{- if .existingClaim }}
{{- $volume := ternary "backup" "recovery" (eq .existingClaim (($.Values.backup).existingClaim | default "")) }}
- {name: {{ $volume }}-repository, mountPath: /var/lib/pgbackrest/recovery, readOnly: true}
{{- end }}
- {name: recovery-secret, mountPath: /etc/pgbackrest/recovery.d}
{{- end }}
{{- end }}
{{- end }}

{{/* A pod can have a claim only once. */}}
{{- define "quorate.repositoryVolumes" -}}
{{- with .Values.backup }}
{{- if .existingClaim }}
- {name: backup-repository, persistentVolumeClaim: {claimName: {{ quote .existingClaim }}}}
{{- end }}
{{- if and .existingSecret (include "quorate.hasRepository" .) }}
- {name: backup-secret, secret: {secretName: {{ quote .existingSecret }}, defaultMode: 288}}
{{- end }}
{{- end }}
{{- with .Values.recovery }}
{{- if and .existingClaim (ne .existingClaim (($.Values.backup).existingClaim | default "")) }}
- {name: recovery-repository, persistentVolumeClaim: {claimName: {{ quote .existingClaim }}, readOnly: true}}
{{- end }}
{{- if include "quorate.hasRepository" . }}
{{- if .existingSecret }}
- {name: recovery-secret, secret: {secretName: {{ quote .existingSecret }}, defaultMode: 288}}
{{- else }}
- {name: recovery-secret, emptyDir: {}}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
