{{- if .Values.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ quote .Release.Name }}
  labels: {{- merge (include "quorate.labels" . | fromYaml) .Values.podMonitor.labels | toYaml | nindent 4 }}
spec:
  # Names the job `quorate`, as the alert rules expect.
  jobLabel: application
  selector:
    matchLabels: {{ include "quorate.labels" . }}
  podMetricsEndpoints:
    - port: rest
      path: /metrics
      interval: {{ quote .Values.podMonitor.interval }}
      {{- if .Values.tls.enabled }}
      scheme: https
      tlsConfig:
        serverName: {{ .Release.Name }}.{{ .Release.Namespace }}.svc
        ca:
          secret: {name: {{ include "quorate.tlsSecret" . }}, key: ca.crt}
      {{- end }}
{{- end }}
