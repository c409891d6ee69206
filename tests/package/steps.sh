#!/usr/bin/env bash
# The steps of `tests/package/run deb`. Each runs as process 1 of the disposable system.
set -Eeuo pipefail
trap 'echo "failed at line $LINENO: $BASH_COMMAND" >&2' ERR
[ $$ = 1 ] || { echo "error: run this through \`make test-package\`" >&2; exit 2; }
export DEBIAN_FRONTEND=noninteractive
cd /test

apt_install() {
  apt-get install -qq --no-install-recommends "$@" >apt.log 2>&1 || { cat apt.log; return 1; }
}

eventually() {
  local deadline=$((SECONDS + 120))
  until "$@" >last.log 2>&1; do
    [ $SECONDS -lt $deadline ] || { echo "timed out: $*"; tail -n 30 ./*.log; return 1; }
    sleep 0.2
  done
}

installation() {
  apt-get update -qq
  apt_install systemd
  apt_install ./quorate_*.deb
  [[ $(quoratectl --help) == *switchover* ]]
  for program in quorate quoratectl; do
    ls /usr/share/{man/man1/$program.1.gz,bash-completion/completions/$program,zsh/vendor-completions/_$program,fish/vendor_completions.d/$program.fish}
  done
  ls /usr/share/quorate/{openapi.yaml,monitoring/{alerts.yml,alerts.test.yml,dashboard.json}}
  ls /usr/share/doc/quorate/{README.md,docs/{SUMMARY.md,how-to/{emergencies.md,status-page.png},appendix/quoratectl.md}}
  [ -z "$(find /etc/systemd -name 'quorate*')" ]
  [[ $(quorate demo --once 2>&1 || echo "status $?") == *'apt-get install postgresql'*'status 1' ]]

  apt_install postgresql patroni iproute2 rpm
  [ "$(dpkg --search /usr/bin/patronictl)" = 'patroni: /usr/bin/patronictl' ]
  # From here on, a maintainer script that stopped a service would succeed.
  rm /usr/sbin/policy-rc.d
}

# The .rpm and the tarball have the same files and programs.
other_formats() {
  mkdir -p rpm tar/usr
  rpm --root "$PWD/rpm" --dbpath /db --install --nodeps --noscripts ./*.rpm
  [[ $(rpm --query --requires --package ./*.rpm) == *'libc.so.6(GLIBC_'* ]]
  [[ $(rpm --query --scripts --package ./*.rpm) == *systemd-sysusers* ]]
  tar --extract --file ./*.tar.gz --strip-components 1 --directory tar/usr
  diff <(cd rpm && find usr ! -type d | sort) <(cd tar && find usr ! -type d | sort)
  for program in {rpm,tar}/usr/bin/{quorate,quoratectl}; do
    cmp /usr/bin/quorate "$program"
    "$program" --version
  done
}

demo() {
  ip link set lo up
  quorate demo --once
  [ -z "$(find /tmp /dev/shm -name 'quorate*')" ]
  [ "$(wc -l </proc/sysvipc/shm)" = 1 ]
}

under_systemd() {
  nsenter --target "$(pgrep --oldest --exact systemd)" --pid --mount -- "$@"
}

sql() {
  PGPASSWORD=CHANGE-ME psql --host 127.0.0.1 --username postgres --no-align --tuples-only --command "$1"
}

agent_sees_three_voters() {
  local status
  status=$(quoratectl -c /etc/quorate/patroni.yml raft status --node 127.0.0.1:2222) && echo "$status" &&
    [[ $status != *absent* && $(grep -Ec '(leader|follower|voter) +\| (yes|-) ' <<<"$status") = 3 ]]
}

# The sample configurations run under the packaged units, and no package operation disturbs them.
services() {
  ip link set lo up
  install -D -o postgres -m 600 /usr/share/quorate/patroni.yml /etc/quorate/patroni.yml
  install -D -o quorate -m 600 /usr/share/quorate/witness.yml /etc/quorate/witness.yml
  sed -i 's/192\.0\.2\./127.0.0./g' /etc/quorate/*.yml

  # Empty targets, so that systemd starts nothing else.
  mkdir -p units/service.d
  printf '[Unit]\n' | tee units/{sysinit,basic,shutdown}.target >/dev/null
  printf '[Service]\nStandardOutput=append:/test/%%N.log\n' >units/service.d/log.conf
  ln -s /usr/lib/systemd/system/quorate*.service units/
  sh machine.sh /test/units >systemd.log 2>&1 &
  # machine.sh then removes its control groups.
  trap 'pkill -KILL --exact systemd; wait' EXIT
  eventually under_systemd systemctl start --no-block quorate-witness quorate
  under_systemd install -d -o postgres /run/postgresql
  eventually sql 'CREATE TABLE kept (step text)'
  under_systemd systemctl reload quorate-witness quorate
  quoratectl -c /etc/quorate/patroni.yml list

  dpkg-deb --raw-extract quorate_*.deb newer
  sed -i 's/^Version: .*/&+1/' newer/DEBIAN/control
  dpkg-deb -Znone --build newer newer.deb
  state() {
    sql 'SELECT pg_postmaster_start_time()' && pgrep --exact quorate && sha256sum /etc/quorate/*.yml && ls /var/lib/quorate-witness/*
  }
  local before step
  before=$(state)
  for step in '--install /test/newer.deb' '--remove quorate' '--purge quorate' '--install /test/newer.deb'; do
    under_systemd sh -c "dpkg $step"
    [ "$(state)" = "$before" ]
    sql "INSERT INTO kept VALUES ('$step')"
  done
  [ "$(sql 'SELECT count(*) FROM kept')" = 4 ]

  # The agent still runs the removed binary. The upgrade in place keeps the unit's process and the postmaster.
  identity() {
    sql 'SELECT pg_postmaster_start_time()' && under_systemd systemctl show --property MainPID,NRestarts,ActiveState quorate
  }
  executable() {
    under_systemd readlink "/proc/$(under_systemd systemctl show --value --property MainPID quorate)/exe"
  }
  before=$(identity)
  [[ $(executable) == *'(deleted)' ]]
  local upgrade=(quoratectl -c /etc/quorate/patroni.yml upgrade-agent main --force)
  [[ $("${upgrade[@]}" 2>&1 || true) == *'another Raft voter is down'* ]]
  sed 's/self_addr: .*/self_addr: 127.0.0.2:2222/; s|data_dir: .*|data_dir: /test/voter|' /etc/quorate/witness.yml >voter.yml
  setsid --fork quorate raft-controller voter.yml >voter.log 2>&1
  eventually agent_sees_three_voters
  "${upgrade[@]}"
  [ "$(executable)" = /usr/bin/quorate ]
  [ "$(identity)" = "$before" ]
  sql "INSERT INTO kept VALUES ('upgrade-agent')"
}

"$1"
