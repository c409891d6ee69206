#!/usr/bin/env bash
# boot.sh SITE REPOSITORY: turns the current directory into a host's /etc and /var/lib, and starts its systemd. It runs in a new mount
# namespace. The first boot creates the files that the Quorate, PostgreSQL, PgBouncer and OpenSSH packages would
# install, and the user `admin`, who may use sudo. The programs are in /var/lib/bin, so that a test can replace them on one host.
set -euo pipefail
site=$1 repository=$2

install_packages() {
  cp -a /etc etc
  rm -rf etc/{init.d,quorate,systemd/system,postgresql/*}
  local units=etc/systemd/system unit target
  mkdir -p $units/service.d
  for unit in "$repository"/packaging/systemd/*.service /lib/systemd/system/{postgresql,postgresql@,pgbouncer}.service; do
    [ ! -e "$unit" ] || sed "s|/usr/bin/quorate|/var/lib/bin/quorate|" "$unit" >"$units/${unit##*/}"
  done
  for target in sysinit shutdown multi-user; do
    printf '[Unit]\n' >$units/$target.target
  done
  printf '[Unit]\nDefaultDependencies=no\nWants=multi-user.target\n' >$units/basic.target
  printf '[Service]\nStandardOutput=append:/var/lib/services.log\nStandardError=inherit\n' >$units/service.d/log.conf
  useradd --prefix "$PWD" --system --user-group quorate
  install -d -o postgres -g postgres lib/postgresql
  install -d lib/bin
  cp -P "$site"/bin/quorate{,ctl} lib/bin

  useradd --prefix "$PWD" --user-group --shell /bin/bash --password '*' --home-dir /var/lib admin
  echo 'admin ALL=(ALL) NOPASSWD: ALL' | install -m 440 /dev/stdin etc/sudoers.d/admin
  install -m 600 "$site/ssh/key" etc/ssh/host_key
  printf '%s\n' 'HostKey /etc/ssh/host_key' "AuthorizedKeysFile $site/ssh/key.pub" 'StrictModes no' 'LogLevel ERROR' \
    'SetEnv PATH=/var/lib/bin:/usr/bin:/bin' >etc/ssh/sshd_config
  printf '[Service]\nExecStart=/usr/sbin/sshd -De\nRuntimeDirectory=sshd\n' >$units/ssh.service
  printf '[Unit]\nWants=ssh.service\n' >$units/multi-user.target
}

[ -d etc ] || install_packages
mount --bind etc /etc
mount --bind lib /var/lib
mount -t tmpfs tmpfs /var/log
install -d -o postgres /var/log/postgresql

# The site may be in /dev/shm, and must stay visible.
mount --mkdir --rbind "$site" /run/site
mount -t tmpfs tmpfs /dev/shm
mount --mkdir --rbind /run/site "$site"
exec sh "$repository/tests/src/hosts/machine.sh" /etc/systemd/system
