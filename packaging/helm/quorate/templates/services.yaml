{{- $selector := include "quorate.selector" . }}
{{- $labels := include "quorate.labels" (list . $selector) }}
{{- range $role, $suffix := dict "primary" "" "replica" "-replicas" }}
---
# For {{ ternary "read-write" "read-only" (eq $role "primary") }} clients.
apiVersion: v1
kind: Service
metadata:
  name: {{ print (include "quorate.name" $) $suffix | quote }}
  labels: {{- $labels | nindent 4 }}
  {{- with $.Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- if ne $.Values.service.type "ClusterIP" }}
  type: {{ $.Values.service.type }}
  {{- end }}
  {{- if and (eq $role "primary") (eq $.Values.store "endpoints") }}
  # No selector: the leader writes the Endpoints of the same name, together with the lock.
  {{- else }}
  selector: {application: quorate, cluster-name: {{ include "quorate.name" $ | quote }}, role: {{ $role }}}
  {{- end }}
  ports:
    - {name: postgresql, port: 5432, targetPort: 5432}
{{- end }}
---
# Gives each pod a DNS name: {{ include "quorate.name" . }}-0.{{ include "quorate.name" . }}-members.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "quorate.name" . }}-members
  labels: {{- $labels | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ $selector }}
  ports:
    - {name: postgresql, port: 5432}
{{- if eq .Values.store "endpoints" }}
{{- range list "config" "sync" }}
---
# Keeps the Endpoints of the same name from being collected. They hold state that must last as long as the volumes.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "quorate.name" $ }}-{{ . }}
  labels: {{- $labels | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
spec:
  clusterIP: None
{{- end }}
{{- end }}
