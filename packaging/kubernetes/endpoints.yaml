# A three-node cluster with its state in Endpoints. See README.md in this directory.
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
    app.kubernetes.io/version: "0.2.0"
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
    app.kubernetes.io/version: "0.2.0"
---
# What a member needs only to start and to stop. A change here replaces no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: demo-setup
  labels:
    application: quorate-setup
    cluster-name: demo
    app.kubernetes.io/name: "quorate"
    app.kubernetes.io/instance: "demo"
    app.kubernetes.io/component: setup
    app.kubernetes.io/version: "0.2.0"
data:
  bootstrap.yml: |
    bootstrap:
      dcs:
        failsafe_mode: true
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
  member-start.sh: |
    #!/bin/sh
    # Starts the agent with its priority as a successor and as a synchronous standby.
    #
    # A pod of a newer revision ranks first, because a rolling update does not replace it again. Within a revision the lower ordinal ranks
    # first, because an update and a scale-down reach it last.
    set -eu
    chart=${0%/*}
    config=/tmp/quorate.d
  
    # Pods of the previous chart and image also run this script if they restart during an upgrade. So the pod's own settings decide, and not
    # the files next to it, and the program may lack `pod-revision`.
    backs_up=$(sed -n '/^quorate:/,/^[^ ]/{/^  backup:/p;}' /etc/quorate/quorate.yml)
    recovers=${POD_HAS_RECOVERY_SOURCE:-}
  
    revision=$(quorate pod-revision --controller-revision "$POD_REVISION" /etc/quorate/quorate.yml) || revision=
    [ -n "$revision" ] || echo "the pod's revision is unknown, so it gets the priority of the first one" >&2
    priority=$((${revision:-1} * 1000 - ${PATRONI_NAME##*-}))
  
    # Later files take precedence.
    mkdir -p $config
    echo "tags: {failover_priority: $priority, sync_priority: $priority}" >$config/1-priority.yml
    # With a recovery, no pod may create an empty database, and only the first one restores the backup.
    if [ ! -e "$chart/recovery.yml" ]; then
      ln -sf "$chart/bootstrap.yml" $config/2-bootstrap.yml
      if [ -n "$backs_up" ] && [ -e "$chart/retention.yml" ]; then
        cp "$chart/retention.yml" $config/2-retention.yml
      fi
    elif [ -n "$recovers" ] && [ "${PATRONI_NAME##*-}" = 0 ]; then
      ln -sf "$chart/recovery.yml" $config/2-bootstrap.yml
    fi
    ln -sf /etc/quorate/quorate.yml $config/3-quorate.yml
  
    # A volume keeps the version with which it was filled. The agent itself switches to the programs of an upgrade.
    volume=/var/lib/postgresql/data
    if [ ! -e $volume/pgdata/PG_VERSION ] && [ ! -e $volume/pgdata.cutover ]; then
      rm -f $volume/version
      if [ -e "$chart/version" ]; then
        version=$(cat "$chart/version")
        [ -d "/usr/lib/postgresql/$version" ] || { echo "the image has no PostgreSQL $version: correct postgresql.version" >&2; exit 1; }
        echo "$version" >$volume/version
      fi
    fi
    [ ! -e $volume/version ] || PATH=/usr/lib/postgresql/$(cat $volume/version)/bin:$PATH
    exec quorate $config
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
    app.kubernetes.io/version: "0.2.0"
rules:
  # The state of the cluster.
  - apiGroups: [""]
    resources: [endpoints]
    verbs: [create, get, list, patch, watch]
  # Each member's status annotation and role label.
  - apiGroups: [""]
    resources: [pods]
    verbs: [list, patch, watch]
  # Recreates the Service demo-config.
  - apiGroups: [""]
    resources: [services]
    verbs: [create]
  # For the start script and the preStop hook: which pods are updated, and which a scale-down removes.
  - apiGroups: [apps]
    resources: [controllerrevisions]
    verbs: [get]
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: ["demo"]
    verbs: [get]
  # Only for `quoratectl remove`.
  - apiGroups: [""]
    resources: [endpoints]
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
    app.kubernetes.io/version: "0.2.0"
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
    app.kubernetes.io/version: "0.2.0"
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
    app.kubernetes.io/version: "0.2.0"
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
    app.kubernetes.io/version: "0.2.0"
spec:
  # No selector: the leader writes the Endpoints of the same name, together with the lock.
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
    app.kubernetes.io/version: "0.2.0"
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
    app.kubernetes.io/version: "0.2.0"
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {application: quorate, cluster-name: "demo"}
  ports:
    - {name: postgresql, port: 5432}
---
# Keeps the Endpoints of the same name from being collected. They hold state that must last as long as the volumes.
apiVersion: v1
kind: Service
metadata:
  name: demo-config
  labels:
    application: quorate
    cluster-name: demo
    app.kubernetes.io/name: "quorate"
    app.kubernetes.io/instance: "demo"
    app.kubernetes.io/component: postgresql
    app.kubernetes.io/version: "0.2.0"
  annotations: {helm.sh/resource-policy: keep}
spec:
  clusterIP: None
---
# Keeps the Endpoints of the same name from being collected. They hold state that must last as long as the volumes.
apiVersion: v1
kind: Service
metadata:
  name: demo-sync
  labels:
    application: quorate
    cluster-name: demo
    app.kubernetes.io/name: "quorate"
    app.kubernetes.io/instance: "demo"
    app.kubernetes.io/component: postgresql
    app.kubernetes.io/version: "0.2.0"
  annotations: {helm.sh/resource-policy: keep}
spec:
  clusterIP: None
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
    app.kubernetes.io/version: "0.2.0"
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
          kubernetes:
            labels:
              application: quorate
            ports:
            - name: postgresql
              port: 5432
            use_endpoints: true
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
      # Covers the preStop hook and a clean shutdown of PostgreSQL.
      terminationGracePeriodSeconds: 150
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
          image: "quorate:0.2.0"
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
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
          lifecycle:
            # The leader waits for a successor. The messages go to the container's log.
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - quorate pre-stop --stateful-set demo --grace-period 150 --timeout 30 /etc/quorate/quorate.yml 2>/proc/1/fd/2
          volumeMounts:
            - {name: data, mountPath: /var/lib/postgresql/data}
            - {name: config, mountPath: /etc/quorate/quorate.yml, subPath: quorate.yml}
            - {name: quorate-setup, mountPath: /etc/quorate/chart}
            - {name: passwords, mountPath: /etc/quorate/secrets}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - name: config
          downwardAPI:
            items:
              - {path: quorate.yml, fieldRef: {fieldPath: "metadata.annotations['quorate.yml']"}}
        - name: quorate-setup
          configMap: {name: demo-setup}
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
