{{- $config := include "quorate.agentConfig" . | fromYaml -}}
# What a member needs only to start and to stop. A change here replaces no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "quorate.name" . }}-setup
  {{- /* With the members' labels, `quoratectl remove` would delete it. */}}
  labels: {{- include "quorate.labels" (list . (include "quorate.componentSelector" (list . "setup"))) | nindent 4 }}
data:
  {{- if include "quorate.hasRepository" .Values.recovery }}
  recovery.yml: |
    {{- include "quorate.recoverySettings" . | nindent 4 }}
  {{- else }}
  bootstrap.yml: |
    {{- pick $config "bootstrap" | toYaml | nindent 4 }}
  {{- end }}
  {{- with .Values.postgresql.version }}
  version: {{ int . | quote }}
  {{- end }}
  {{- /* Also without backups: during an update, the former pods may still call them. */}}
  {{- (.Files.Glob "files/pgbackrest-*").AsConfig | nindent 2 }}
  {{- (.Files.Glob "files/member-*").AsConfig | nindent 2 }}
