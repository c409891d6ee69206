# A router for the PgBouncer on this machine. Copy it to /etc/quorate/router.yml, and add this line to pgbouncer.ini:
#   %include /var/lib/quorate-router/databases.ini

# As in the agents' configuration.
scope: main
etcd3:
  hosts: 10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379

# The agents' `restapi.authentication`.
ctl:
  authentication:
    username: admin
    password: change-me

quorate:
  router:
    include: /var/lib/quorate-router/databases.ini
    console: host=/run/postgresql port=6432
    databases:
      app: pool_size=20
    replica_databases:
      app_ro: dbname=app
