{{/* The name of the cluster, and the prefix of its objects. Unlike in most charts, the default does not include the chart's name. */}}
{{- define "quorate.name" -}}
{{- if .Values.fullnameOverride }}
{{- .Values.fullnameOverride }}
{{- else if contains (.Values.nameOverride | default "") .Release.Name }}
{{- .Release.Name }}
{{- else }}
{{- print .Release.Name "-" .Values.nameOverride }}
{{- end }}
{{- end }}

{{/* The agents find each other by these labels. They are also in immutable fields of the StatefulSet, so the set cannot grow. */}}
{{- define "quorate.selector" -}}
{application: quorate, cluster-name: {{ include "quorate.name" . | quote }}}
{{- end }}

{{/* With the members' labels, any other pod would count as a member. Takes the root context and the component. */}}
{{- define "quorate.componentSelector" -}}
{application: quorate-{{ last . }}, cluster-name: {{ include "quorate.name" (first .) | quote }}}
{{- end }}

{{/* The labels that no upgrade of the chart changes. Takes the root context and a selector. */}}
{{- define "quorate.stableLabels" -}}
{{- $root := first . }}
{{- $selector := last . | fromYaml }}
{{- toYaml $selector }}
app.kubernetes.io/name: {{ $root.Values.nameOverride | default $root.Chart.Name | quote }}
app.kubernetes.io/instance: {{ quote $root.Release.Name }}
app.kubernetes.io/component: {{ eq $selector.application "quorate" | ternary "postgresql" (trimPrefix "quorate-" $selector.application) }}
{{- end }}

{{/* The labels of an object. Takes the root context and a selector. */}}
{{- define "quorate.labels" -}}
{{- $root := first . }}
{{- include "quorate.stableLabels" . }}
app.kubernetes.io/version: {{ quote $root.Chart.AppVersion }}
app.kubernetes.io/managed-by: {{ quote $root.Release.Service }}
helm.sh/chart: {{ print $root.Chart.Name "-" $root.Chart.Version | replace "+" "_" | trunc 63 | trimAll "-_." | quote }}
{{- end }}

{{/* The labels of a pod. They have no version, which would replace the pods. Takes the root context and a selector. */}}
{{- define "quorate.podLabels" -}}
{{- mustMergeOverwrite (include "quorate.stableLabels" . | fromYaml) ((first .).Values.podLabels | default dict) | toYaml }}
{{- end }}

{{- define "quorate.passwordsSecret" -}}
{{ .Values.existingSecret | default (print (include "quorate.name" .) "-passwords") | quote }}
{{- end }}

{{- define "quorate.tlsSecret" -}}
{{ .Values.tls.existingSecret | default (print (include "quorate.name" .) "-tls") | quote }}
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

{{/* The user's affinity, with the chart's anti-affinity added. Takes `Values` and the pod's `selector`. */}}
{{- define "quorate.affinity" -}}
{{- $affinity := .Values.affinity | default dict | deepCopy }}
{{- $rules := $affinity.podAntiAffinity | default dict }}
{{- $kind := "requiredDuringSchedulingIgnoredDuringExecution" }}
{{- $term := dict "topologyKey" .Values.antiAffinity.topologyKey "labelSelector" (dict "matchLabels" (fromYaml .selector)) }}
{{- if not .Values.antiAffinity.required }}
{{- $kind = "preferredDuringSchedulingIgnoredDuringExecution" }}
{{- $term = dict "weight" 100 "podAffinityTerm" $term }}
{{- end }}
{{- $rules = set $rules $kind (append (get $rules $kind | default list) $term) }}
{{- set $affinity "podAntiAffinity" $rules | toYaml }}
{{- end }}

{{/* The fields that all pods share. Takes `Values` and the pod's `selector`. */}}
{{- define "quorate.pod" -}}
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
affinity: {{- include "quorate.affinity" . | nindent 2 }}
{{- with .Values.topologySpreadConstraints }}
topologySpreadConstraints:
  {{- range . }}
  - {{ hasKey . "labelSelector" | ternary . (set (deepCopy .) "labelSelector" (dict "matchLabels" (fromYaml $.selector))) | toJson }}
  {{- end }}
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
