# The settings that all nodes share. compose.yaml adds names, addresses and passwords through the environment.
scope: demo
raft:
  partner_addrs: [node1:2222, node2:2222, node3:2222]
  data_dir: /var/lib/postgresql/data/raft
bootstrap:
  dcs:
    synchronous_mode: true
    postgresql:
      use_pg_rewind: true
  initdb:
    - encoding: UTF8
    - data-checksums
postgresql:
  data_dir: /var/lib/postgresql/data/pgdata
  pgpass: /tmp/pgpass
  pg_hba:
    - local all all peer
    - host all all all scram-sha-256
    - host replication replicator all scram-sha-256
