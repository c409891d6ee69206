{{- define "quorate.scheduleJob" -}}
{{- $selector := include "quorate.componentSelector" (list . "backup") -}}
metadata:
  labels: {{- include "quorate.podLabels" (list . $selector) | nindent 4 }}
  {{- with .Values.podAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  restartPolicy: Never
  serviceAccountName: {{ include "quorate.name" . | quote }}
  {{- include "quorate.pod" (dict "Values" .Values "selector" $selector) | nindent 2 }}
  containers:
    - name: schedule
      {{- include "quorate.container" . | nindent 6 }}
      args: [sh, /etc/quorate/setup/backup-schedule.sh, {{ dig "schedule" "0 2 * * *" .Values.backup | quote }}]
      resources: {{- toYaml (.Values.backup.resources | default dict) | nindent 8 }}
      volumeMounts:
        - {name: setup, mountPath: /etc/quorate/setup}
  volumes:
    - name: setup
      configMap: {name: {{ include "quorate.name" . }}-backup}
{{- end }}

{{- if include "quorate.hasRepository" .Values.backup }}
{{- $cluster := include "quorate.name" . }}
{{- $labels := include "quorate.labels" (list . (include "quorate.componentSelector" (list . "backup"))) }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $cluster }}-backup
  labels: {{- $labels | nindent 4 }}
data:
  quoratectl.yml: |
    {{- include "quorate.storeConfig" . | nindent 4 }}
  {{- (.Files.Glob "files/backup-*").AsConfig | nindent 2 }}
---
{{- $pod := include "quorate.scheduleJob" . }}
# The schedule is in the dynamic configuration, which `bootstrap` sets only for a new cluster.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $cluster }}-bk-{{ list .Release.Revision $pod | toJson | sha256sum | trunc 7 }}
  labels: {{- $labels | nindent 4 }}
spec:
  backoffLimit: 2
  template: {{- $pod | nindent 4 }}
{{- end }}
