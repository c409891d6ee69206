{{- $selector := include "quorate.selector" . }}
{{- $labels := include "quorate.labels" (list . $selector) }}
{{- $handoverSeconds := 30 }}
{{- $gracePeriod := add .Values.terminationGracePeriodSeconds $handoverSeconds }}
{{- $scheme := ternary "HTTPS" "HTTP" .Values.tls.enabled -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "quorate.name" . | quote }}
  labels: {{- $labels | nindent 4 }}
  annotations:
    # Distinguishes the clusters of one release, so that the chart can refuse to rename one.
    quorate/chart-path: {{ dir .Template.BasePath | quote }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ include "quorate.name" . }}-members
  # Start all pods at once: the members elect the first leader themselves.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ $selector }}
  template:
    metadata:
      # The agents find each other by these, and add `role`.
      labels: {{- include "quorate.podLabels" (list . $selector) | nindent 8 }}
      annotations:
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        # The agent's configuration. Unlike a ConfigMap it changes only with the pod, so that during a rolling update no old pod
        # reads settings that need a new image or volume.
        quorate.yml: |
          {{- omit (include "quorate.agentConfig" . | fromYaml) "bootstrap" | toYaml | nindent 10 }}
    spec:
      serviceAccountName: {{ include "quorate.name" . | quote }}
      # Covers the preStop hook and a clean shutdown of PostgreSQL.
      terminationGracePeriodSeconds: {{ $gracePeriod }}
      {{- include "quorate.pod" (dict "Values" .Values "selector" $selector) | nindent 6 }}
      {{- with .Values.initContainers }}
      initContainers: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: quorate
          {{- include "quorate.container" . | nindent 10 }}
          args: [sh, /etc/quorate/chart/member-start.sh]
          env:
            # The name of a member must be that of its pod.
            - name: PATRONI_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: POD_REVISION
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['controller-revision-hash']"}}
            - name: PATRONI_KUBERNETES_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: PATRONI_KUBERNETES_POD_IP
              value: $(POD_IP)
            - name: PATRONI_RESTAPI_CONNECT_ADDRESS
              value: $(POD_IP):8008
            - name: PATRONI_POSTGRESQL_CONNECT_ADDRESS
              value: $(POD_IP):5432
            - name: PATRONICTL_CONFIG_FILE
              value: /etc/quorate/quorate.yml
            {{- if include "quorate.hasRepository" .Values.recovery }}
            - name: POD_HAS_RECOVERY_SOURCE
              value: "true"
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: postgresql, containerPort: 5432}
            - {name: rest, containerPort: 8008}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          readinessProbe:
            httpGet: {path: /readiness, port: 8008, scheme: {{ $scheme }}}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 6
          # Do not tighten this probe, or a slow API server gets the pod killed.
          livenessProbe:
            httpGet: {path: /liveness, port: 8008, scheme: {{ $scheme }}}
            initialDelaySeconds: 10
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          lifecycle:
            # The leader waits for a successor. The messages go to the container's log.
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - quorate pre-stop --stateful-set {{ include "quorate.name" . }} --grace-period {{ $gracePeriod }} --timeout {{ $handoverSeconds }} /etc/quorate/quorate.yml 2>/proc/1/fd/2
          volumeMounts:
            - {name: data, mountPath: /var/lib/postgresql/data}
            - {name: config, mountPath: /etc/quorate/quorate.yml, subPath: quorate.yml}
            - {name: quorate-setup, mountPath: /etc/quorate/chart}
            - {name: passwords, mountPath: /etc/quorate/secrets}
            - {name: shm, mountPath: /dev/shm}
            {{- if .Values.tls.enabled }}
            - {name: tls, mountPath: /etc/quorate/tls}
            {{- end }}
            {{- with include "quorate.repositoryMounts" . | trim }}
            {{- . | nindent 12 }}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
        {{- with .Values.sidecars }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      volumes:
        - name: config
          downwardAPI:
            items:
              - {path: quorate.yml, fieldRef: {fieldPath: "metadata.annotations['quorate.yml']"}}
        - name: quorate-setup
          configMap: {name: {{ include "quorate.name" . }}-setup}
        - name: passwords
          secret:
            secretName: {{ include "quorate.passwordsSecret" . }}
            defaultMode: 288 # 0440
        - name: shm
          emptyDir: {medium: Memory, sizeLimit: {{ quote .Values.sharedMemory }}}
        {{- if .Values.tls.enabled }}
        {{- include "quorate.tlsVolume" . | nindent 8 }}
        {{- end }}
        {{- with include "quorate.repositoryVolumes" . | trim }}
        {{- . | nindent 8 }}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
        labels: {{ $selector }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .Values.storage.size }}}
