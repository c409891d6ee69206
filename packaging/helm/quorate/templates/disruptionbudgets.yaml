{{- if .Values.podDisruptionBudget.enabled }}
{{- $groups := dict .Release.Name (include "quorate.labels" .) }}
{{- if .Values.pgbouncer.enabled }}
{{- $groups = set $groups (print .Release.Name "-pgbouncer") (include "quorate.pgbouncerLabels" .) }}
{{- end }}
{{- range $name, $labels := $groups }}
---
# A node drain evicts one pod at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ quote $name }}
  labels: {{ $labels }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ $labels }}
{{- end }}
{{- end }}
