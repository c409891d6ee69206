# PostgreSQL, PgBouncer and Quorate, run as user 999. Build it after `make package`:
#
#   docker build --file Containerfile --tag quorate:0.1.2 .
#
# BASE is a Debian or Ubuntu image. If it has no PostgreSQL, the build installs the version of its distribution.
ARG BASE=debian:trixie-slim
FROM ${BASE}

COPY dist/quorate_*.deb /tmp/
RUN set -eu; \
    export DEBIAN_FRONTEND=noninteractive; \
    if ! id postgres >/dev/null 2>&1; then \
      groupadd --system --gid 999 postgres; \
      useradd --system --uid 999 --gid 999 --home-dir /var/lib/postgresql postgres; \
    fi; \
    [ "$(id -u postgres)" = 999 ] || { echo "user postgres must have ID 999 in the base image" >&2; exit 1; }; \
    apt-get update; \
    if ! ls /usr/lib/postgresql/*/bin/initdb >/dev/null 2>&1; then \
      apt-get install --yes --no-install-recommends postgresql-common; \
      echo 'create_main_cluster = false' >>/etc/postgresql-common/createcluster.conf; \
      apt-get install --yes --no-install-recommends postgresql; \
    fi; \
    apt-get install --yes --no-install-recommends ca-certificates pgbouncer /tmp/quorate_*.deb; \
    ln -s "$(dirname "$(ls -v /usr/lib/postgresql/*/bin/initdb | tail -n 1)")" /usr/local/lib/postgresql-bin; \
    install -d -o postgres -g postgres -m 750 /var/lib/postgresql /var/lib/postgresql/data; \
    install -d -o postgres -g postgres /run/postgresql; \
    apt-get clean; \
    rm -rf /tmp/quorate_*.deb /var/lib/apt/lists/*

ENV PATH=/usr/local/lib/postgresql-bin:/usr/local/bin:/usr/bin:/bin \
    LANG=C.UTF-8
USER 999:999
WORKDIR /var/lib/postgresql
# PostgreSQL, the REST API and Raft.
EXPOSE 5432 8008 2222
# As process 1 the agent reaps orphans and forwards signals, so the image needs no init.
ENTRYPOINT []
STOPSIGNAL SIGTERM
CMD ["quorate", "/etc/quorate/quorate.yml"]
