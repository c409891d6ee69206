{{- if .Values.podMonitor.enabled }}
{{- $selector := include "quorate.selector" . }}
{{- $labels := include "quorate.labels" (list . $selector) | fromYaml }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "quorate.name" . | quote }}
  labels: {{- merge (fromYaml $selector) .Values.podMonitor.labels $labels | toYaml | nindent 4 }}
spec:
  # Names the job `quorate`, as the alert rules expect.
  jobLabel: application
  selector:
    matchLabels: {{ $selector }}
  podMetricsEndpoints:
    - port: rest
      path: /metrics
      interval: {{ quote .Values.podMonitor.interval }}
      {{- if .Values.tls.enabled }}
      scheme: https
      tlsConfig:
        serverName: {{ include "quorate.name" . }}.{{ .Release.Namespace }}.svc
        ca:
          secret: {name: {{ include "quorate.tlsSecret" . }}, key: ca.crt}
      {{- end }}
{{- end }}
