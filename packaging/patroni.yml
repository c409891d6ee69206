# Sample configuration for the first of three nodes on embedded Raft. Patroni's settings keep their names and meaning.
# `quorate init` writes complete files instead, with TLS and random passwords.
#
#   install -D -o postgres -g postgres -m 600 /usr/share/quorate/patroni.yml /etc/quorate/patroni.yml
#   editor /etc/quorate/patroni.yml      # the name, the addresses, bin_dir and every CHANGE-ME
#   quorate --validate-config /etc/quorate/patroni.yml
#   systemctl enable --now quorate

scope: main    # the cluster's name: the same on all nodes
name: node1    # unique in the cluster

# Health checks, quoratectl and the other agents use the REST API.
restapi:
  listen: 192.0.2.1:8008
  connect_address: 192.0.2.1:8008
  authentication:    # required for requests that change something
    username: admin
    password: 'CHANGE-ME'

# The store of the leader lock. For an external store, replace this section with etcd3, consul, zookeeper or kubernetes.
raft:
  self_addr: 192.0.2.1:2222
  partner_addrs: [192.0.2.1:2222, 192.0.2.2:2222, 192.0.2.3:2222]    # the same list on all nodes
  data_dir: /var/lib/postgresql/quorate/raft    # on RPM systems, use /var/lib/pgsql in all three paths
  password: 'CHANGE-ME'    # the same on all nodes: openssl rand -base64 32

# Read once, when the cluster is created. Afterwards, change the settings under `dcs` with `quoratectl edit-config`.
bootstrap:
  dcs:
    ttl: 30    # seconds until the lock of a dead primary expires
    loop_wait: 10
    retry_timeout: 10
    synchronous_mode: true    # commits wait for a standby, so a failover loses none
    postgresql:
      use_pg_rewind: true    # lets a former primary rejoin without a new base backup
  initdb:
    - encoding: UTF8
    - data-checksums
    - auth-host: scram-sha-256    # without it, PostgreSQL 13 stores MD5 passwords

postgresql:
  listen: 192.0.2.1:5432
  connect_address: 192.0.2.1:5432
  bin_dir: /usr/lib/postgresql/17/bin    # the directory of initdb
  data_dir: /var/lib/postgresql/quorate/data
  pgpass: /var/lib/postgresql/quorate.pgpass    # the agent overwrites this file
  authentication:    # the same on all nodes
    superuser:
      username: postgres
      password: 'CHANGE-ME'
    replication:
      username: replicator
      password: 'CHANGE-ME'
  parameters:
    password_encryption: scram-sha-256
  pg_hba:
    - local all all peer
    - host all all 192.0.2.0/24 scram-sha-256
    - host replication replicator 192.0.2.0/24 scram-sha-256
