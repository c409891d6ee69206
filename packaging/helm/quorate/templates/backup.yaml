{{- define "quorate.policyJob" -}}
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
    - name: policy
      {{- include "quorate.container" . | nindent 6 }}
      args:
        - sh
        - /etc/quorate/setup/backup-policy.sh
        {{- range $key, $value := dict
          "schedule" (dig "schedule" "0 2 * * *" .Values.backup)
          "full_schedule" .Values.backup.fullSchedule
          "rehearsal_schedule" .Values.backup.rehearsalSchedule
          "retention_days" (include "quorate.retention" . | atoi)
          "processes" (int .Values.backup.processes) }}
        - {{ printf "--set=quorate.backup_%s=%s" $key (empty $value | ternary "" (toJson $value)) | quote }}
        {{- end }}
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
{{- $pod := include "quorate.policyJob" . }}
# The policy is in the dynamic configuration, which `bootstrap` sets only for a new cluster.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $cluster }}-bk-{{ list .Release.Revision $pod | toJson | sha256sum | trunc 7 }}
  labels: {{- $labels | nindent 4 }}
spec:
  backoffLimit: 2
  template: {{- $pod | nindent 4 }}
{{- end }}
