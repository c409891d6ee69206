# Two major versions of PostgreSQL, pgBackRest, PgBouncer and Quorate, run as user 999. Build it after `make package`:
#
#   docker build --file Containerfile --tag quorate:0.2.0 .
#
# BASE is a Debian or Ubuntu image. If it has no PostgreSQL, the build installs the version of its distribution. That one is the default.
# SECOND is the other version. If BASE has no package for it, the build compiles it from the Debian suite SECOND_SUITE. A base other
# than Debian then gets only its own version. The build fails unless pg_upgrade works between the two: Debian's 17.12
# needs at least 18.7. For an upgrade to 18, pass --build-arg SECOND=18 --build-arg SECOND_SUITE=forky.
ARG BASE=debian:trixie-slim
ARG SECOND=15

FROM ${BASE} AS backports
ARG SECOND
ARG SECOND_SUITE=bookworm-security
COPY packaging/image/build-backports /
RUN set -eu; \
    mkdir /backports; \
    apt-get update; \
    [ -n "$(apt-cache pkgnames "postgresql-client-$SECOND")" ] || /build-backports "$SECOND" "$SECOND_SUITE" /backports

FROM ${BASE}
ARG SECOND
COPY dist/quorate_*.deb /tmp/
RUN set -eu; \
    export DEBIAN_FRONTEND=noninteractive; \
    if ! id postgres >/dev/null 2>&1; then \
      groupadd --system --gid 999 postgres; \
      useradd --system --uid 999 --gid 999 --home-dir /var/lib/postgresql postgres; \
    fi; \
    [ "$(id -u postgres)" = 999 ] || { echo "user postgres must have ID 999 in the base image" >&2; exit 1; }; \
    apt-get update; \
    apt-get install --yes --no-install-recommends postgresql-common; \
    echo 'create_main_cluster = false' >>/etc/postgresql-common/createcluster.conf; \
    ls /usr/lib/postgresql/*/bin/initdb >/dev/null 2>&1 || apt-get install --yes --no-install-recommends postgresql; \
    ln -s "$(dirname "$(ls -v /usr/lib/postgresql/*/bin/initdb | tail -n 1)")" /usr/local/lib/postgresql-bin; \
    [ -z "$(apt-cache pkgnames "postgresql-client-$SECOND")" ] || apt-get install --yes --no-install-recommends "postgresql-$SECOND"; \
    apt-get install --yes --no-install-recommends ca-certificates pgbackrest pgbouncer /tmp/quorate_*.deb; \
    install -d -o postgres -g postgres -m 750 /var/lib/postgresql /var/lib/postgresql/data; \
    install -d -o postgres -g postgres /run/postgresql; \
    apt-get clean; \
    rm -rf /tmp/quorate_*.deb /var/lib/apt/lists/*
# The packaged versions have brought the other libraries that these need.
COPY --from=backports /backports/ /
COPY packaging/image/verify-upgrade /usr/local/libexec/
RUN ldconfig && pgbackrest version && runuser -u postgres -- /usr/local/libexec/verify-upgrade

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
