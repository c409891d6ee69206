# The name of the cluster, NAME below, is that of the release. With nameOverride it is RELEASE-OVERRIDE, unless the release's name
# contains the override. fullnameOverride replaces it. It cannot change later.
nameOverride: ""
fullnameOverride: ""

# Only for the `condition` of a chart that depends on this one.
enabled: true

# Members, including the primary.
replicas: 3

# Where the agents keep the cluster state: endpoints or configmaps. It cannot change later.
store: endpoints

image:
  repository: quorate
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

# Each member's volume. Kubernetes refuses a later change here; resize the claims instead.
storage:
  size: 10Gi
  className: ""

resources:
  requests: {cpu: 250m, memory: 512Mi}

# The size of /dev/shm, which parallel queries use. Its contents count towards the pod's memory.
sharedMemory: 1Gi

# Your own Secret, instead of the generated NAME-passwords. Set it if you deploy the output of `helm template`, which generates new
# passwords every time. Its keys: superuser, replication, restapi and, with PgBouncer, pgbouncer.
existingSecret: ""

# A database for your application, and its owner. The Secret NAME-database has the keys host, port, dbname, username, password, uri
# and, with PgBouncer, pgbouncer-uri.
database:
  # At most 61 letters, digits, `_`, `-` and `.`. Empty: no database.
  name: ""
  # The default is the database's name.
  owner: ""
  # Your own Secret with the key `password`. NAME-database and its URIs then have no password. Set it if you deploy the output of
  # `helm template`.
  existingSecret: ""
  # Of the Job that creates them.
  resources:
    requests: {cpu: 20m, memory: 32Mi}

# Read once, when the cluster is created. A later change has no effect and replaces no pod: use `quoratectl edit-config` for the
# settings under `dcs`.
bootstrap:
  dcs:
    ttl: 30
    loop_wait: 10
    retry_timeout: 10
    synchronous_mode: true
    # Commits continue while the API server is unreachable.
    failsafe_mode: true
    postgresql:
      use_pg_rewind: true
      parameters:
        password_encryption: scram-sha-256
  initdb:
    - encoding: UTF8
    - data-checksums
    - auth-host: scram-sha-256

postgresql:
  # The major version of a new cluster, which the image must have: 15, or by default 17. It applies only to new volumes: change
  # the version of a cluster with `quoratectl upgrade-postgres`.
  version: null
  # Cluster-wide parameters, such as max_connections, belong in bootstrap.dcs.postgresql.parameters.
  parameters: {}
  # Lines of pg_hba.conf. They precede the chart's network rules, which accept a SCRAM password from any address. Members
  # connect to each other as postgres and replicator.
  hba: []
  # If false, the rules only initialize the dynamic configuration, and the chart leaves those of an existing cluster alone.
  manageHba: true

# Backups and WAL archiving with pgBackRest. Set either existingClaim or s3.bucket.
backup:
  # A claim that all members can mount at once, usually with ReadWriteMany.
  existingClaim: ""
  s3:
    bucket: ""
    path: ""
    region: us-east-1
    # HOST or HOST:PORT. The default is Amazon's.
    endpoint: ""
  # Your Secret, which is mounted at /etc/pgbackrest/conf.d. For S3, give it a key `s3.conf` with the lines `[global]`,
  # `repo1-s3-key=...` and `repo1-s3-key-secret=...`. Without keys, the pods use their web identity or the instance role.
  existingSecret: ""
  # The next five values are the policy. Each installation and upgrade sets all of them, and a change replaces no pod.
  # A cron expression, in UTC unless a time zone follows it. Empty: no schedule. Backups are differential, with a full one each week.
  schedule: 0 2 * * *
  # When to take the full backups instead.
  fullSchedule: ""
  # When to test a restore. Empty: never.
  rehearsalSchedule: ""
  # How far back a restore reaches. After you lower it, no backup expires until `quoratectl backup --expire` confirms the change.
  retentionDays: 7
  # The number of pgBackRest's parallel processes, from 1 to 64. By default the agent chooses it.
  processes: null
  # Further options of pgBackRest, as strings: {repo1-storage-ca-file: /etc/pgbackrest/conf.d/ca.crt}. Put no secret here.
  # repo1-retention-full counts days, and overrides retentionDays.
  options: {}
  # Of the Job that sets the policy.
  resources:
    requests: {cpu: 20m, memory: 32Mi}

# Creates the cluster from the backups of a former one, instead of an empty database. Remove it once the cluster runs. The
# repository has the same keys as under `backup`, and the Secret is mounted at /etc/pgbackrest/recovery.d.
recovery:
  existingClaim: ""
  s3: {bucket: "", path: "", region: us-east-1, endpoint: ""}
  existingSecret: ""
  options: {}
  # The former cluster's name. The default is NAME.
  cluster: ""
  # Keeps the commits up to this time, such as "2026-12-18 15:04:05+01". The default is the end of the archive.
  time: ""
  # The timeline to follow. Set it only if the recovery reports that the backup is not on the latest one.
  timeline: null
  # Confirms that the former cluster is permanently gone, so that `backup` may name the same repository.
  reuseRepository: false

# Any other settings of the agents, merged over the chart's. Whoever can read the pods can read these, so put no password here.
config: {}

# For config.kubernetes.bypass_api_service: the name of a Role to create in the namespace `default`, different for each release.
apiServersRole: ""

# The primary and replica Services.
service:
  type: ClusterIP
  annotations: {}

# TLS for PostgreSQL, replication, the REST API and PgBouncer.
tls:
  enabled: false
  # Refuses connections without TLS. To enable TLS on a running cluster, upgrade with false first, then with true.
  required: true
  # Your own Secret with tls.crt, tls.key and ca.crt, instead of the generated NAME-tls. The certificate must allow server and client
  # authentication. Pod addresses change, so members verify only the issuer: use a CA that signs for this cluster alone.
  existingSecret: ""
  # The generated certificate covers the Services and these DNS names. To renew it under the same CA, delete the key tls.crt from
  # NAME-tls, upgrade, and restart the pods.
  extraNames: []
  clusterDomain: cluster.local
  days: 3650

# Restricts incoming connections to the release's own pods and these NetworkPolicy peers.
networkPolicy:
  enabled: false
  # PostgreSQL and PgBouncer. The default is every pod of the namespace.
  clients:
    - podSelector: {}
  # The REST API and its metrics. Add Prometheus here.
  restClients: []

# Needs the Prometheus Operator.
podMonitor:
  enabled: false
  interval: 15s
  labels: {}

# PgBouncer with the router, behind the Service NAME-pgbouncer. Needs Kubernetes 1.29. It accepts the password of every role that is
# neither a superuser nor a replication role.
pgbouncer:
  enabled: false
  replicas: 2
  # Entries that lead to the primary, with their options: {app: pool_size=20}. The default is all databases.
  databases: {}
  # Entries that lead to the replicas: {app_ro: dbname=app}.
  replicaDatabases: {}
  # The section [pgbouncer], merged over the chart's.
  settings:
    # The router's console sessions count too.
    max_client_conn: 1010
  service:
    type: ClusterIP
    annotations: {}
  resources:
    requests: {cpu: 100m, memory: 32Mi}
  routerResources:
    requests: {cpu: 20m, memory: 32Mi}

# Lets a node drain evict one member, and one PgBouncer, at a time.
podDisruptionBudget:
  enabled: true

# The members' pods. The grace period must exceed a clean shutdown of PostgreSQL. The chart adds 30 s, in which the leader can wait
# for a successor.
terminationGracePeriodSeconds: 120
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
# Further containers, as in a pod. They can mount the volume `data` and the extraVolumes.
sidecars: []
initContainers: []
serviceAccountAnnotations: {}

# All pods.
antiAffinity:
  # Set it in production. As a preference, it also works on a single node.
  required: false
  topologyKey: kubernetes.io/hostname
# As in a pod. The chart adds the rule of antiAffinity.
affinity: {}
# As in a pod. Without a labelSelector, a constraint spreads the members and the PgBouncers separately.
topologySpreadConstraints: []
nodeSelector: {}
tolerations: []
priorityClassName: ""
podLabels: {}
podAnnotations: {}
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 999
  runAsGroup: 999
  fsGroup: 999
  # Otherwise each new pod gives the group write access to the data directory, and PostgreSQL refuses to start.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
