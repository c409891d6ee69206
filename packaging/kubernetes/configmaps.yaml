# A three-node cluster on Kubernetes, with its state in ConfigMaps: kubectl apply -f configmaps.yaml
# README.md in this directory explains what to change and what the privileges are for.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: demo
  labels: {application: quorate, cluster-name: demo}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: demo
  labels: {application: quorate, cluster-name: demo}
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
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: demo
  labels: {application: quorate, cluster-name: demo}
subjects:
  - kind: ServiceAccount
    name: demo
roleRef:
  kind: Role
  name: demo
  apiGroup: rbac.authorization.k8s.io
---
# Only for `bypass_api_service: true`: lets the agents find the API servers. Without it they log that and use the Service.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: quorate-api-servers
  namespace: default
rules:
  - apiGroups: [""]
    resources: [endpoints]
    resourceNames: [kubernetes]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: quorate-api-servers-demo
  namespace: default
subjects:
  - kind: ServiceAccount
    name: demo
    # The namespace of the cluster.
    namespace: default
roleRef:
  kind: Role
  name: quorate-api-servers
  apiGroup: rbac.authorization.k8s.io
---
# For read-write clients. Selects the pod labelled as primary.
apiVersion: v1
kind: Service
metadata:
  name: demo
  labels: {application: quorate, cluster-name: demo}
spec:
  selector: {application: quorate, cluster-name: demo, role: primary}
  ports:
    - name: postgresql
      port: 5432
      targetPort: 5432
---
# For read-only clients.
apiVersion: v1
kind: Service
metadata:
  name: demo-replicas
  labels: {application: quorate, cluster-name: demo}
spec:
  selector: {application: quorate, cluster-name: demo, role: replica}
  ports:
    - name: postgresql
      port: 5432
      targetPort: 5432
---
# Gives each pod a DNS name: demo-0.demo-members.
apiVersion: v1
kind: Service
metadata:
  name: demo-members
  labels: {application: quorate, cluster-name: demo}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {application: quorate, cluster-name: demo}
  ports:
    - name: postgresql
      port: 5432
---
# Change these passwords first.
apiVersion: v1
kind: Secret
metadata:
  name: demo-passwords
  labels: {application: quorate, cluster-name: demo}
stringData:
  superuser: change-me
  replication: change-me-too
---
apiVersion: v1
kind: ConfigMap
metadata:
  # Must not share a name or labels with the objects that the agents manage.
  name: demo-settings
data:
  quorate.yml: |
    scope: demo
    kubernetes:
      labels: {application: quorate}
    restapi:
      listen: 0.0.0.0:8008
    bootstrap:
      dcs:
        ttl: 30
        loop_wait: 10
        retry_timeout: 10
        maximum_lag_on_failover: 1048576
        postgresql:
          use_pg_rewind: true
      initdb:
        - encoding: UTF8
        - data-checksums
      pg_hba:
        - host all all 0.0.0.0/0 scram-sha-256
        - host replication replicator 0.0.0.0/0 scram-sha-256
    postgresql:
      listen: 0.0.0.0:5432
      data_dir: /var/lib/postgresql/data/pgdata
      pgpass: /tmp/pgpass
---
# A node drain evicts one member at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: demo
  labels: {application: quorate, cluster-name: demo}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {application: quorate, cluster-name: demo}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: demo
  labels: {application: quorate, cluster-name: demo}
spec:
  replicas: 3
  serviceName: demo-members
  # Start all pods at once: the members elect the first leader themselves.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {application: quorate, cluster-name: demo}
  template:
    metadata:
      # The agents find each other by these, and add `role`.
      labels: {application: quorate, cluster-name: demo}
    spec:
      serviceAccountName: demo
      # Longer than a clean shutdown of PostgreSQL takes.
      terminationGracePeriodSeconds: 120
      # Spreads the members over Kubernetes nodes. README.md explains how to make this mandatory.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {application: quorate, cluster-name: demo}
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        # Otherwise each new pod gives the group write access to the data directory, and PostgreSQL refuses to start with that.
        fsGroupChangePolicy: OnRootMismatch
      containers:
        - name: quorate
          # Built from the Containerfile of the project; see README.md.
          image: quorate:0.1.1
          imagePullPolicy: IfNotPresent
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
            - name: PATRONI_SUPERUSER_USERNAME
              value: postgres
            - name: PATRONI_SUPERUSER_PASSWORD
              valueFrom: {secretKeyRef: {name: demo-passwords, key: superuser}}
            - name: PATRONI_REPLICATION_USERNAME
              value: replicator
            - name: PATRONI_REPLICATION_PASSWORD
              valueFrom: {secretKeyRef: {name: demo-passwords, key: replication}}
          ports:
            - name: postgresql
              containerPort: 5432
            - name: rest
              containerPort: 8008
          readinessProbe:
            httpGet: {path: /readiness, port: 8008}
            periodSeconds: 10
            timeoutSeconds: 5
          # Do not tighten this probe, or a slow API server gets the pod killed.
          livenessProbe:
            httpGet: {path: /liveness, port: 8008}
            initialDelaySeconds: 10
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          volumeMounts:
            - name: data
              mountPath: /var/lib/postgresql/data
            - name: settings
              mountPath: /etc/quorate
      volumes:
        - name: settings
          configMap: {name: demo-settings}
  volumeClaimTemplates:
    - metadata:
        name: data
        labels: {application: quorate, cluster-name: demo}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
