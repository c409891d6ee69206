{{/* Not empty if `backup` or `recovery`, which it takes, names a repository. */}}
{{- define "quorate.hasRepository" -}}
{{ or (.).existingClaim ((.).s3).bucket | default "" }}
{{- end }}

{{/* The agent's settings that locate a repository. Takes `backup` or `recovery`, and its name. */}}
{{- define "quorate.repository" -}}
{{- $values := first . }}
{{- if $values.existingClaim -}}
repository: /var/lib/pgbackrest/{{ last . }}/repository
{{- else -}}
repository: {{ print "s3://" $values.s3.bucket "/" ($values.s3.path | default "" | trimAll "/") | trimSuffix "/" | quote }}
region: {{ $values.s3.region | default "us-east-1" | quote }}
{{- with $values.s3.endpoint }}
endpoint: {{ quote . }}
{{- end }}
{{- end }}
{{- with omit ($values.options | default dict) "repo1-retention-full" "repo1-retention-full-type" }}
options: {{ toJson . }}
{{- end }}
{{- end }}

{{/* The days of retention that the values ask for. As in pgBackRest, a variable overrides an option. */}}
{{- define "quorate.retention" -}}
{{- $options := .Values.backup.options | default dict }}
{{- $days := dig "repo1-retention-full" (.Values.backup.retentionDays | default 7 | int | toString) $options }}
{{- $type := dig "repo1-retention-full-type" "time" $options }}
{{- range .Values.extraEnv }}
{{- if eq .name "PGBACKREST_REPO1_RETENTION_FULL" }}{{ $days = .value | default "" }}{{ end }}
{{- if eq .name "PGBACKREST_REPO1_RETENTION_FULL_TYPE" }}{{ $type = .value | default "" }}{{ end }}
{{- end }}
{{- if ne (trim $type) "time" }}
{{- fail (print "backups expire by age, not by count: remove repo1-retention-full-type and repo1-retention-full from backup.options or extraEnv, "
  "and set backup.retentionDays to cover the oldest backup that you need") }}
{{- end }}
{{- if not (regexMatch "^0*[1-9][0-9]*$" (trim $days)) }}
{{- fail (printf "repo1-retention-full is %q, not a number of days: remove it from backup.options or extraEnv, and set backup.retentionDays" $days) }}
{{- end }}
{{- min (trim $days | atoi) 36500 }}
{{- end }}

{{/* The part of the policy that a new cluster needs before the Job has run. */}}
{{- define "quorate.retentionSetting" -}}
quorate: {backup_retention_days: {{ include "quorate.retention" . }}}
{{- end }}

{{/* The agents' settings for archiving and backups. */}}
{{- define "quorate.backupSettings" -}}
{{- if include "quorate.hasRepository" .Values.backup }}
{{- $includes := .Values.backup.existingSecret }}
{{- range .Values.extraVolumeMounts }}
{{- $includes = or $includes (regexMatch "^/etc/pgbackrest/conf\\.d(/|$)" (toString .mountPath)) }}
{{- end -}}
quorate:
  backup:
    {{- include "quorate.repository" (list .Values.backup "backup") | nindent 4 }}
    stanza: {{ include "quorate.name" . | quote }}
    # pgBackRest's default, so that its commands work in a pod without options.
    config_file: /etc/pgbackrest/pgbackrest.conf
    {{- if $includes }}
    include_path: /etc/pgbackrest/conf.d
    {{- end }}
    # All pods have the same repository, and the values may name a new one, so each backup may create the stanza.
    recreate: true
{{- else if include "quorate.hasRepository" .Values.recovery -}}
postgresql:
  parameters: {archive_mode: "off"}
{{- end }}
{{- end }}

{{/* The settings with which the first pod creates the cluster from a backup. */}}
{{- define "quorate.recoverySettings" -}}
{{- $dcs := include "quorate.agentConfig" . | fromYaml | dig "bootstrap" "dcs" dict }}
{{- if include "quorate.hasRepository" .Values.backup }}
{{- $dcs = mustMergeOverwrite $dcs (include "quorate.retentionSetting" . | fromYaml) }}
{{- end -}}
quorate:
  recovery:
    source:
      {{- include "quorate.repository" (list .Values.recovery "recovery") | nindent 6 }}
      stanza: {{ .Values.recovery.cluster | default (include "quorate.name" .) | quote }}
      include_path: /etc/pgbackrest/recovery.d
    {{- if .Values.recovery.reuseRepository }}
    reuse_repository: true
    {{- end }}
    {{- with .Values.recovery.timeline }}
    target_timeline: {{ int . }}
    {{- end }}
    {{- with .Values.recovery.time }}
    target_time: {{ quote . }}
    {{- end }}
    dcs: {{ toJson $dcs }}
{{- end }}

{{/* A member's mounts for both repositories. A recovery only reads. */}}
{{- define "quorate.repositoryMounts" -}}
{{- with .Values.backup }}
{{- if include "quorate.hasRepository" . }}
- {name: quorate-pgbackrest, mountPath: /etc/pgbackrest}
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
{{- if .existingClaim }}
{{- $volume := ternary "backup" "recovery" (eq .existingClaim (($.Values.backup).existingClaim | default "")) }}
- {name: {{ $volume }}-repository, mountPath: /var/lib/pgbackrest/recovery, readOnly: true}
{{- end }}
- {name: recovery-secret, mountPath: /etc/pgbackrest/recovery.d}
{{- end }}
{{- end }}
{{- end }}

{{/* The agent writes pgBackRest's configuration. A pod can have a claim only once. */}}
{{- define "quorate.repositoryVolumes" -}}
{{- with .Values.backup }}
{{- if include "quorate.hasRepository" . }}
- {name: quorate-pgbackrest, emptyDir: {}}
{{- end }}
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
