# Runs systemd as PID 1 with its own PID namespace, its own /run, and cgroups that are removed on exit.
# $1 is the directory of its units.
set -eu
tree=/sys/fs/cgroup
if [ -d $tree/systemd ]; then tree=$tree/systemd; fi
group=$tree/quorate-test-$$
mkdir "$group"
trap 'echo $$ > $tree/cgroup.procs; find "$group" -depth -type d -exec rmdir {} +' EXIT
echo $$ > "$group/cgroup.procs"
unshare --pid --fork --kill-child --mount --mount-proc --cgroup --uts --ipc sh -euc '
  mount -t tmpfs tmpfs /run
  if [ -d /sys/fs/cgroup/systemd ]; then
    # Without the other trees: they need no groups for this.
    mount -t tmpfs tmpfs /sys/fs/cgroup
    mkdir /sys/fs/cgroup/systemd
    mount -t cgroup -o none,name=systemd cgroup /sys/fs/cgroup/systemd
    mount --bind /dev/null /proc/cgroups
    export SYSTEMD_PROC_CMDLINE="systemd.unified_cgroup_hierarchy=0 systemd.legacy_systemd_cgroup_controller=1"
  else
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
  fi
  export container=quorate SYSTEMD_UNIT_PATH="$0"
  exec /lib/systemd/systemd --system --unit=basic.target --log-target=console --show-status=no' "$1"
