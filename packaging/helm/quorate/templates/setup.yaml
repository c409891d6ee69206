{{- $config := include "quorate.agentConfig" . | fromYaml -}}
# What a member needs only to start and to stop. A change here replaces no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "quorate.name" . }}-setup
  {{- /* With the members' labels, `quoratectl remove` would delete it. */}}
  labels: {{- include "quorate.labels" (list . (include "quorate.componentSelector" (list . "setup"))) | nindent 4 }}
data:
  bootstrap.yml: |
    {{- pick $config "bootstrap" | toYaml | nindent 4 }}
  {{- (.Files.Glob "files/member-*").AsConfig | nindent 2 }}
