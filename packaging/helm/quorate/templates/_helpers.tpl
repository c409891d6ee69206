{{/* The agents find each other by these labels. They are also in immutable fields of the StatefulSet, so the set cannot grow. */}}
{{- define "quorate.labels" -}}
{application: quorate, cluster-name: {{ quote .Release.Name }}}
{{- end }}

{{/* With the members' labels, a PgBouncer pod would count as a member. */}}
{{- define "quorate.pgbouncerLabels" -}}
{application: quorate-pgbouncer, cluster-name: {{ quote .Release.Name }}}
{{- end }}

{{- define "quorate.passwordsSecret" -}}
{{ .Values.existingSecret | default (print .Release.Name "-passwords") | quote }}
{{- end }}

{{- define "quorate.tlsSecret" -}}
{{ .Values.tls.existingSecret | default (print .Release.Name "-tls") | quote }}
{{- end }}

{{/* Members connect to pod addresses, which no certificate can list in advance. */}}
{{- define "quorate.sslmode" -}}
{{ ternary "verify-ca" "prefer" .Values.tls.required }}
{{- end }}

{{/* The items leave out the CA's key. */}}
{{- define "quorate.tlsVolume" -}}
- name: tls
  secret:
    secretName: {{ include "quorate.tlsSecret" . }}
    defaultMode: 288 # 0440
    items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}, {key: ca.crt, path: ca.crt}]
{{- end }}

{{/* The fields that all containers share. */}}
{{- define "quorate.container" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
{{- end }}

{{/* The fields that all pods share. Takes `Values` and the pod's `labels`. */}}
{{- define "quorate.pod" -}}
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
affinity:
  podAntiAffinity:
    {{- if .Values.antiAffinity.required }}
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: {{ quote .Values.antiAffinity.topologyKey }}
        labelSelector:
          matchLabels: {{ .labels }}
    {{- else }}
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: {{ quote .Values.antiAffinity.topologyKey }}
          labelSelector:
            matchLabels: {{ .labels }}
    {{- end }}
{{- range $field, $value := pick .Values "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ $field }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- end }}
