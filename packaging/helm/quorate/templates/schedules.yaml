{{- if include "quorate.hasRepository" .Values.backup }}
{{- $selector := include "quorate.componentSelector" (list . "schedules") -}}
# Refuses an invalid schedule before the release changes anything.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "quorate.name" . }}-schedules
  labels: {{- include "quorate.labels" (list . $selector) | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{- include "quorate.podLabels" (list . $selector) | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      {{- include "quorate.pod" (dict "Values" .Values "selector" $selector) | nindent 6 }}
      containers:
        - name: check
          {{- include "quorate.container" . | nindent 10 }}
          args:
            - quorate
            - check-schedules
            {{- range $key, $schedule := pick .Values.backup "schedule" "fullSchedule" "rehearsalSchedule" }}
            {{- if $schedule }}
            - {{ printf "--schedule=backup.%s=%s" $key $schedule | quote }}
            {{- end }}
            {{- end }}
          resources: {{- toYaml (.Values.backup.resources | default dict) | nindent 12 }}
{{- end }}
