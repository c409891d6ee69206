{{- if .Values.podDisruptionBudget.enabled }}
{{- $groups := dict (include "quorate.name" .) (include "quorate.selector" .) }}
{{- if .Values.pgbouncer.enabled }}
{{- $groups = set $groups (print (include "quorate.name" .) "-pgbouncer") (include "quorate.componentSelector" (list . "pgbouncer")) }}
{{- end }}
{{- range $name, $selector := $groups }}
---
# A node drain evicts one pod at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ quote $name }}
  labels: {{- include "quorate.labels" (list $ $selector) | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ $selector }}
{{- end }}
{{- end }}
