{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ quote .Release.Name }}
  labels: {{ include "quorate.labels" . }}
spec:
  podSelector:
    matchLabels: {cluster-name: {{ quote .Release.Name }}}
    matchExpressions:
      - {key: application, operator: In, values: [quorate, quorate-pgbouncer]}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 5432}, {port: 8008}]
      from:
        - podSelector: {matchLabels: {{ include "quorate.labels" . }}}
        - podSelector: {matchLabels: {{ include "quorate.pgbouncerLabels" . }}}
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
