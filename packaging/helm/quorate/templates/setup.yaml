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
  {{- if include "quorate.hasRepository" .Values.backup }}
  {{- /* Not in bootstrap.yml, whose changes NOTES.txt reports. */}}
  retention.yml: |
    bootstrap:
      dcs:
        {{- include "quorate.retentionSetting" . | nindent 8 }}
  {{- end }}
  {{- end }}
  {{- with .Values.postgresql.version }}
  version: {{ int . | quote }}
  {{- end }}
  {{- (.Files.Glob "files/member-*").AsConfig | nindent 2 }}
