# A trial cluster of three nodes on embedded Raft. Run `make package` first, then in this directory:
#
#   echo "QUORATE_PASSWORD=$(openssl rand -hex 16)" > .env
#   docker compose build
#   docker compose up --detach
#   docker compose exec node1 quoratectl list
#   psql 'host=127.0.0.1,127.0.0.1,127.0.0.1 port=5441,5442,5443 user=postgres target_session_attrs=read-write'
name: quorate

x-node: &node
  image: quorate:0.2.0
  pull_policy: never
  restart: unless-stopped
  # Longer than a clean shutdown of PostgreSQL.
  stop_grace_period: 2m
  shm_size: 256mb

x-environment: &environment
  PATRONICTL_CONFIG_FILE: /etc/quorate/quorate.yml
  PATRONI_RAFT_PASSWORD: &password ${QUORATE_PASSWORD:?set QUORATE_PASSWORD in .env or in the environment}
  PATRONI_RESTAPI_USERNAME: admin
  PATRONI_RESTAPI_PASSWORD: *password
  PATRONI_SUPERUSER_USERNAME: postgres
  PATRONI_SUPERUSER_PASSWORD: *password
  PATRONI_REPLICATION_USERNAME: replicator
  PATRONI_REPLICATION_PASSWORD: *password

services:
  node1:
    <<: *node
    build: {context: ../.., dockerfile: Containerfile}
    hostname: node1
    environment:
      <<: *environment
      PATRONI_NAME: node1
      PATRONI_RAFT_SELF_ADDR: node1:2222
      PATRONI_RESTAPI_LISTEN: node1:8008
      PATRONI_RESTAPI_CONNECT_ADDRESS: node1:8008
      PATRONI_POSTGRESQL_LISTEN: node1:5432
      PATRONI_POSTGRESQL_CONNECT_ADDRESS: node1:5432
    ports: ["127.0.0.1:5441:5432", "127.0.0.1:8011:8008"]
    volumes: ["node1:/var/lib/postgresql/data", "./quorate.yml:/etc/quorate/quorate.yml:ro,z"]

  node2:
    <<: *node
    hostname: node2
    environment:
      <<: *environment
      PATRONI_NAME: node2
      PATRONI_RAFT_SELF_ADDR: node2:2222
      PATRONI_RESTAPI_LISTEN: node2:8008
      PATRONI_RESTAPI_CONNECT_ADDRESS: node2:8008
      PATRONI_POSTGRESQL_LISTEN: node2:5432
      PATRONI_POSTGRESQL_CONNECT_ADDRESS: node2:5432
    ports: ["127.0.0.1:5442:5432", "127.0.0.1:8012:8008"]
    volumes: ["node2:/var/lib/postgresql/data", "./quorate.yml:/etc/quorate/quorate.yml:ro,z"]

  node3:
    <<: *node
    hostname: node3
    environment:
      <<: *environment
      PATRONI_NAME: node3
      PATRONI_RAFT_SELF_ADDR: node3:2222
      PATRONI_RESTAPI_LISTEN: node3:8008
      PATRONI_RESTAPI_CONNECT_ADDRESS: node3:8008
      PATRONI_POSTGRESQL_LISTEN: node3:5432
      PATRONI_POSTGRESQL_CONNECT_ADDRESS: node3:5432
    ports: ["127.0.0.1:5443:5432", "127.0.0.1:8013:8008"]
    volumes: ["node3:/var/lib/postgresql/data", "./quorate.yml:/etc/quorate/quorate.yml:ro,z"]

volumes:
  node1:
  node2:
  node3:
