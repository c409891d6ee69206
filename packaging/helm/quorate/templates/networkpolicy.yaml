{{- if .Values.networkPolicy.enabled }}
{{- $labels := include "quorate.labels" (list . (include "quorate.selector" .)) }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "quorate.name" . | quote }}
  labels: {{- $labels | nindent 4 }}
spec:
  podSelector:
    matchLabels: {cluster-name: {{ include "quorate.name" . | quote }}}
    matchExpressions:
      - {key: application, operator: In, values: [quorate, quorate-pgbouncer]}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 5432}, {port: 8008}]
      from:
        - podSelector: {matchLabels: {{ include "quorate.selector" . }}}
        - podSelector: {matchLabels: {{ include "quorate.componentSelector" (list . "pgbouncer") }}}
    {{- if (.Values.database).name }}
    - ports: [{port: 5432}]
      from:
        - podSelector: {matchLabels: {{ include "quorate.componentSelector" (list . "database") }}}
    {{- end }}
    {{- /* A rule with an empty `from` would admit everyone. */}}
    {{- with .Values.networkPolicy.clients }}
    - ports: [{port: 5432}, {port: 6432}]
      from: {{- toYaml . | nindent 8 }}
    {{- end }}
    {{- with .Values.networkPolicy.restClients }}
    - ports: [{port: 8008}]
      from: {{- toYaml . | nindent 8 }}
    {{- end }}
{{- end }}
