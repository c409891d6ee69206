{{- $name := quote (include "quorate.name" .) }}
{{- $selector := include "quorate.selector" . }}
{{- $labels := include "quorate.labels" (list . $selector) -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
  {{- with .Values.serviceAccountAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
rules:
  # The state of the cluster.
  - apiGroups: [""]
    resources: [{{ .Values.store }}]
    verbs: [create, get, list, patch, watch]
  # Each member's status annotation and role label.
  - apiGroups: [""]
    resources: [pods]
    verbs: [list, patch, watch]
  {{- if eq .Values.store "endpoints" }}
  # Recreates the Service {{ include "quorate.name" . }}-config.
  - apiGroups: [""]
    resources: [services]
    verbs: [create]
  {{- if .Capabilities.APIVersions.Has "security.openshift.io/v1" }}
  # OpenShift requires this for writing a pod's address to Endpoints.
  - apiGroups: [""]
    resources: [endpoints/restricted]
    verbs: [create]
  {{- end }}
  {{- end }}
  # For the start script and the preStop hook: which pods are updated, and which a scale-down removes.
  - apiGroups: [apps]
    resources: [controllerrevisions]
    verbs: [get]
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [{{ $name }}]
    verbs: [get]
  # Only for `quoratectl remove`.
  - apiGroups: [""]
    resources: [{{ .Values.store }}]
    verbs: [deletecollection]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
subjects:
  - kind: ServiceAccount
    name: {{ $name }}
roleRef:
  kind: Role
  name: {{ $name }}
  apiGroup: rbac.authorization.k8s.io
{{- with .Values.apiServersRole }}
---
# Only for `bypass_api_service: true`: lets the agents find the API servers. Without it they log that and use the Service.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ quote . }}
  namespace: default
  labels: {{- $labels | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [endpoints]
    resourceNames: [kubernetes]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ print . "-" (include "quorate.name" $) | quote }}
  namespace: default
  labels: {{- $labels | nindent 4 }}
subjects:
  - kind: ServiceAccount
    name: {{ $name }}
    # The namespace of the cluster.
    namespace: {{ quote $.Release.Namespace }}
roleRef:
  kind: Role
  name: {{ quote . }}
  apiGroup: rbac.authorization.k8s.io
{{- end }}
