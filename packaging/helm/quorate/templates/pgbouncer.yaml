{{- define "quorate.pgbouncerMounts" -}}
- {name: config, mountPath: /etc/quorate/config}
- {name: run, mountPath: /run/pgbouncer}
{{- if .Values.tls.enabled }}
- {name: tls, mountPath: /etc/quorate/tls}
{{- end }}
{{- end }}

{{- if .Values.pgbouncer.enabled }}
{{- $name := print (include "quorate.name" .) "-pgbouncer" }}
{{- $selector := include "quorate.componentSelector" (list . "pgbouncer") }}
{{- $labels := include "quorate.labels" (list . $selector) }}
{{- $files := dict "router.yml" (include "quorate.routerConfig" .) "pgbouncer.ini" (include "quorate.pgbouncerConfig" .) }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-setup
  labels: {{- $labels | nindent 4 }}
data: {{- (.Files.Glob "files/pgbouncer-*").AsConfig | nindent 2 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
---
# The router only reads the state of the cluster.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [{{ .Values.store }}]
    verbs: [get, list, watch]
  - apiGroups: [""]
    resources: [pods]
    verbs: [list, watch]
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
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
  {{- with .Values.pgbouncer.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.pgbouncer.service.type }}
  selector: {{ $selector }}
  ports:
    - {name: postgresql, port: 5432, targetPort: 6432}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: {{ .Values.pgbouncer.replicas }}
  {{- if .Values.antiAffinity.required }}
  # There may be no node for an additional pod.
  strategy:
    rollingUpdate: {maxUnavailable: 1}
  {{- end }}
  selector:
    matchLabels: {{ $selector }}
  template:
    metadata:
      labels: {{- include "quorate.podLabels" (list . $selector) | nindent 8 }}
      annotations: {{- merge dict $files (.Values.podAnnotations | default dict) | toYaml | nindent 8 }}
    spec:
      serviceAccountName: {{ $name }}
      {{- include "quorate.pod" (dict "Values" .Values "selector" $selector) | nindent 6 }}
      initContainers:
        - name: setup
          {{- include "quorate.container" . | nindent 10 }}
          args: [sh, /etc/quorate/setup/pgbouncer-setup.sh]
          {{- if .Values.tls.enabled }}
          env:
            - {name: PGSSLMODE, value: {{ include "quorate.sslmode" . }}}
            - {name: PGSSLROOTCERT, value: /etc/quorate/tls/ca.crt}
          {{- end }}
          resources: {{- toYaml .Values.pgbouncer.routerResources | nindent 12 }}
          volumeMounts:
            {{- include "quorate.pgbouncerMounts" . | nindent 12 }}
            - {name: setup, mountPath: /etc/quorate/setup}
            - {name: setup-passwords, mountPath: /etc/quorate/secrets}
        # As a sidecar, the router starts before PgBouncer and stops after it.
        - name: router
          restartPolicy: Always
          {{- include "quorate.container" . | nindent 10 }}
          args: [quorate, router, /etc/quorate/config/router.yml]
          resources: {{- toYaml .Values.pgbouncer.routerResources | nindent 12 }}
          startupProbe:
            exec: {command: [grep, -q, "quorate_auth.*host=", /run/pgbouncer/databases.ini]}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 120
          volumeMounts:
            {{- include "quorate.pgbouncerMounts" . | nindent 12 }}
            - {name: router-passwords, mountPath: /etc/quorate/secrets}
      containers:
        - name: pgbouncer
          {{- include "quorate.container" . | nindent 10 }}
          args: [/usr/sbin/pgbouncer, /etc/quorate/config/pgbouncer.ini]
          ports:
            - {name: pgbouncer, containerPort: 6432}
          resources: {{- toYaml .Values.pgbouncer.resources | nindent 12 }}
          readinessProbe:
            tcpSocket: {port: 6432}
            periodSeconds: 5
          lifecycle:
            # Accepts connections until the pod has left the Service.
            preStop:
              exec: {command: [sleep, "5"]}
          volumeMounts:
            {{- include "quorate.pgbouncerMounts" . | nindent 12 }}
      volumes:
        - name: config
          downwardAPI:
            items:
              {{- range keys $files | sortAlpha }}
              - {path: {{ . }}, fieldRef: {fieldPath: "metadata.annotations['{{ . }}']"}}
              {{- end }}
        - name: setup
          configMap: {name: {{ $name }}-setup}
        - name: run
          emptyDir: {medium: Memory, sizeLimit: 16Mi}
        {{- range $container, $keys := dict "setup" (list "superuser" "restapi" "pgbouncer") "router" (list "restapi") }}
        - name: {{ $container }}-passwords
          secret:
            secretName: {{ include "quorate.passwordsSecret" $ }}
            defaultMode: 288 # 0440
            items:
              {{- range $keys }}
              - {key: {{ . }}, path: {{ . }}}
              {{- end }}
        {{- end }}
        {{- if .Values.tls.enabled }}
        {{- include "quorate.tlsVolume" . | nindent 8 }}
        {{- end }}
{{- end }}
