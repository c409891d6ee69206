# A three-node cluster with its state in ConfigMaps. See README.md in this directory.
# Generated from packaging/helm/quorate by `make manifests`.
#
# Replace these passwords first. For an existing installation, enter its present ones: applying this file sets them.
apiVersion: v1
kind: Secret
metadata:
  name: demo-passwords
  labels: {application: quorate, cluster-name: demo}
stringData:
  superuser: change-me
  replication: change-me-too
  restapi: change-me
---
# A node drain evicts one pod at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: "demo"
  labels:
    application: quorate
    cluster-name: demo
    app.kubernetes.io/name: "quorate"
    app.kubernetes.io/instance: "demo"
    app.kubernetes.io/component: postgresql
    app.kubernetes.io/version: "0.1.2"
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {application: quorate, cluster-name: "demo"}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: "demo"
  labels:
    application: quorate
    cluster-name: demo
    app.kubernetes.io/name: "quorate"
    app.kubernetes.io/instance: "demo"
    app.kubernetes.io/component: postgresql
    app.kubernetes.io/version: "0.1.2"
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: "demo"
  labels:
    application: quorate
    cluster-name: demo
    app.kubernetes.io/name: "quorate"
    app.kubernetes.io/instance: "demo"
    app.kubernetes.io/component: postgresql
    app.kubernetes.io/version: "0.1.2"
rules:
  # The state of the cluster.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [create, get, list, patch, watch]
  # Each member's status annotation and role label.
  - apiGroups: [""]
    resources: [pods]
    verbs: [list, patch, watch]
  # Only for `quoratectl remove`.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [deletecollection]
---
# Only for `bypass_api_service: true`: lets the agents find the API servers. Without it they log that and use the Service.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: "quorate-api-servers"
  namespace: default
  labels:
    application: quorate
    cluster-name: demo
    app.kubernetes.io/name: "quorate"
    app.kubernetes.io/instance: "demo"
    app.kubernetes.io/component: postgresql
    app.kubernetes.io/version: "0.1.2"
rules:
  - apiGroups: [""]
    resources: [endpoints]
    resourceNames: [kubernetes]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: "demo"
  labels:
    application: quorate
    cluster-name: demo
    app.kubernetes.io/name: "quorate"
    app.kubernetes.io/instance: "demo"
    app.kubernetes.io/component: postgresql
    app.kubernetes.io/version: "0.1.2"
subjects:
  - kind: ServiceAccount
    name: "demo"
roleRef:
  kind: Role
  name: "demo"
  apiGroup: rbac.authorization.k8s.io
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: "quorate-api-servers-demo"
  namespace: default
  labels:
    application: quorate
    cluster-name: demo
    app.kubernetes.io/name: "quorate"
    app.kubernetes.io/instance: "demo"
    app.kubernetes.io/component: postgresql
    app.kubernetes.io/version: "0.1.2"
subjects:
  - kind: ServiceAccount
    name: "demo"
    # The namespace of the cluster.
    namespace: "default"
roleRef:
  kind: Role
  name: "quorate-api-servers"
  apiGroup: rbac.authorization.k8s.io
---
# For read-write clients.
apiVersion: v1
kind: Service
metadata:
  name: "demo"
  labels:
    application: quorate
    cluster-name: demo
    app.kubernetes.io/name: "quorate"
    app.kubernetes.io/instance: "demo"
    app.kubernetes.io/component: postgresql
    app.kubernetes.io/version: "0.1.2"
spec:
  selector: {application: quorate, cluster-name: "demo", role: primary}
  ports:
    - {name: postgresql, port: 5432, targetPort: 5432}
---
# For read-only clients.
apiVersion: v1
kind: Service
metadata:
  name: "demo-replicas"
  labels:
    application: quorate
    cluster-name: demo
    app.kubernetes.io/name: "quorate"
    app.kubernetes.io/instance: "demo"
    app.kubernetes.io/component: postgresql
    app.kubernetes.io/version: "0.1.2"
spec:
  selector: {application: quorate, cluster-name: "demo", role: replica}
  ports:
    - {name: postgresql, port: 5432, targetPort: 5432}
---
# Gives each pod a DNS name: demo-0.demo-members.
apiVersion: v1
kind: Service
metadata:
  name: demo-members
  labels:
    application: quorate
    cluster-name: demo
    app.kubernetes.io/name: "quorate"
    app.kubernetes.io/instance: "demo"
    app.kubernetes.io/component: postgresql
    app.kubernetes.io/version: "0.1.2"
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {application: quorate, cluster-name: "demo"}
  ports:
    - {name: postgresql, port: 5432}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: "demo"
  labels:
    application: quorate
    cluster-name: demo
    app.kubernetes.io/name: "quorate"
    app.kubernetes.io/instance: "demo"
    app.kubernetes.io/component: postgresql
    app.kubernetes.io/version: "0.1.2"
  annotations:
    # Distinguishes the clusters of one release, so that the chart can refuse to rename one.
    quorate/chart-path: "quorate"
spec:
  replicas: 3
  serviceName: demo-members
  # Start all pods at once: the members elect the first leader themselves.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {application: quorate, cluster-name: "demo"}
  template:
    metadata:
      # The agents find each other by these, and add `role`.
      labels:
        app.kubernetes.io/component: postgresql
        app.kubernetes.io/instance: demo
        app.kubernetes.io/name: quorate
        application: quorate
        cluster-name: demo
      annotations:
        # The agent's configuration. Unlike a ConfigMap it changes only with the pod, so that during a rolling update no old pod
        # reads settings that need a new image or volume.
        quorate.yml: |
          bootstrap:
            dcs:
              loop_wait: 10
              postgresql:
                parameters:
                  password_encryption: scram-sha-256
                pg_hba:
                - local all postgres peer
                - host all postgres 127.0.0.1/32 scram-sha-256
                - host replication replicator 127.0.0.1/32 scram-sha-256
                - host all all all scram-sha-256
                - host replication replicator all scram-sha-256
                use_pg_rewind: true
              retry_timeout: 10
              synchronous_mode: true
              ttl: 30
            initdb:
            - encoding: UTF8
            - data-checksums
            - auth-host: scram-sha-256
          kubernetes:
            labels:
              application: quorate
          postgresql:
            authentication:
              replication:
                username: replicator
              superuser:
                username: postgres
            data_dir: /var/lib/postgresql/data/pgdata
            listen: 0.0.0.0:5432
            pgpass: /tmp/pgpass
          quorate:
            secret_files:
              postgresql.authentication.replication.password: /etc/quorate/secrets/replication
              postgresql.authentication.superuser.password: /etc/quorate/secrets/superuser
              restapi.authentication.password: /etc/quorate/secrets/restapi
          restapi:
            authentication:
              username: admin
            listen: 0.0.0.0:8008
          scope: demo
    spec:
      serviceAccountName: "demo"
      # Longer than a clean shutdown of PostgreSQL takes.
      terminationGracePeriodSeconds: 120
      enableServiceLinks: false
      securityContext:
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 999
        runAsNonRoot: true
        runAsUser: 999
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - podAffinityTerm:
              labelSelector:
                matchLabels:
                  application: quorate
                  cluster-name: demo
              topologyKey: kubernetes.io/hostname
            weight: 100
      containers:
        - name: quorate
          image: "quorate:0.1.2"
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          args: [quorate, /etc/quorate/quorate.yml]
          env:
            # The name of a member must be that of its pod.
            - name: PATRONI_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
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
          ports:
            - {name: postgresql, containerPort: 5432}
            - {name: rest, containerPort: 8008}
          resources:
            requests:
              cpu: 250m
              memory: 512Mi
          readinessProbe:
            httpGet: {path: /readiness, port: 8008, scheme: HTTP}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 6
          # Do not tighten this probe, or a slow API server gets the pod killed.
          livenessProbe:
            httpGet: {path: /liveness, port: 8008, scheme: HTTP}
            initialDelaySeconds: 10
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          volumeMounts:
            - {name: data, mountPath: /var/lib/postgresql/data}
            - {name: config, mountPath: /etc/quorate/quorate.yml, subPath: quorate.yml}
            - {name: passwords, mountPath: /etc/quorate/secrets}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - name: config
          downwardAPI:
            items:
              - {path: quorate.yml, fieldRef: {fieldPath: "metadata.annotations['quorate.yml']"}}
        - name: passwords
          secret:
            secretName: "demo-passwords"
            defaultMode: 288 # 0440
        - name: shm
          emptyDir: {medium: Memory, sizeLimit: "1Gi"}
  volumeClaimTemplates:
    - metadata:
        name: data
        labels: {application: quorate, cluster-name: "demo"}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: "10Gi"}
