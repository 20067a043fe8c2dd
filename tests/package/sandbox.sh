#!/usr/bin/env bash
# Boots systemd in a throwaway copy of this machine, and runs lifecycle.sh there. Needs root.
#
# The copy is an overlay of the root file system whose changes stay in memory. It has its own
# mounts, processes and network, and cannot write to /sys or /proc/sys. The host sees only a
# temporary directory and a temporary cgroup.
#
# Usage: sandbox.sh DIRECTORY_WITH_PACKAGES
set -euo pipefail
export PATH=/usr/sbin:/usr/bin:/sbin:/bin

# Runs as the first process of the new namespaces, and becomes systemd.
boot() {
  local work=$1 packages=$2 tests=$3 root=$1/root device target
  mount -t tmpfs sandbox "$work"
  mkdir "$work"/{upper,work,root}
  mount -t overlay sandbox -o "lowerdir=/,upperdir=$work/upper,workdir=$work/work" "$root"
  mount -t proc proc "$root/proc"
  mount --bind -o ro "$root/proc/sys" "$root/proc/sys"
  mount -t sysfs -o ro sysfs "$root/sys"
  mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"
  mount -t tmpfs -o mode=755 run "$root/run"
  mount -t tmpfs tmp "$root/tmp"
  mount -t tmpfs -o mode=755 dev "$root/dev"
  for device in null zero full random urandom tty; do
    cp -a "/dev/$device" "$root/dev"
  done
  mkdir "$root/dev/pts" "$root/run/test" "$root/run/host-root"
  mount -t devpts -o newinstance,ptmxmode=0666 devpts "$root/dev/pts"
  ln -s pts/ptmx "$root/dev/ptmx"
  ln -s /proc/self/fd "$root/dev/fd"
  cp "$packages"/*.deb "$packages"/*.tar.gz "$tests/lifecycle.sh" "$root/run/test"
  cd "$root"
  pivot_root . run/host-root
  cd /
  umount --lazy /run/host-root

  # The host's files are now out of reach. Its services must not start in the copy.
  rm -rf {/etc,/lib,/usr/lib,/usr/local/lib}/systemd/{system,system-generators} /usr/sbin/policy-rc.d
  # Container images leave out man pages.
  rm -rf /etc/dpkg/dpkg.cfg.d
  mkdir -p /etc/systemd/system/corriere.service.d /usr/lib/systemd/system
  for target in sysinit basic multi-user; do
    printf '[Unit]\nDefaultDependencies=no\n' >"/etc/systemd/system/$target.target"
  done
  # There is no journal, and a fast machine would exceed the limit on starts.
  printf '[Unit]\nStartLimitIntervalSec=0\n[Service]\nStandardOutput=append:/run/test/broker.log\n' \
    >/etc/systemd/system/corriere.service.d/test.conf
  exec env -i container=sandbox setpriv --bounding-set -sys_module,-sys_time,-sys_rawio \
    /lib/systemd/systemd --unit=multi-user.target --log-target=null
}

if [ "$1" = --boot ]; then
  echo $$ >"$2/cgroup.procs"
  exec unshare --mount --pid --net --ipc --uts --cgroup --fork --kill-child \
    bash -euc "$(declare -f boot); boot \"\$@\"" boot "${@:3}"
fi

hierarchy=$(findmnt --noheadings --first-only --types cgroup2 --output TARGET) || {
  echo 'The package test needs a cgroup2 file system.' >&2
  exit 1
}
cgroup=$(mktemp -d "$hierarchy$(sed -n 's/^0:://p' /proc/self/cgroup)/corriere-test.XXXXXX")
work=$(mktemp -d)
# systemd must end with this script, even if a SIGKILL skips the clean-up.
setpriv --pdeathsig KILL bash "$0" --boot "$cgroup" "$work" "$(realpath "$1")" "$(realpath "$(dirname "$0")")" </dev/null &
sandbox=$!

clean_up() {
  kill -KILL $sandbox 2>/dev/null || true
  wait $sandbox 2>/dev/null || true
  # A cgroup can be removed only after its processes have exited.
  for _ in {1..600}; do
    if find "$cgroup" -depth -type d -delete 2>/dev/null; then
      break
    fi
    sleep 0.1
  done
  rmdir "$work"
}
trap clean_up EXIT

# Once the first process has become systemd, its root directory is the copy.
until init=$(pgrep --parent $sandbox --exact systemd) && [ -S "/proc/$init/root/run/systemd/private" ]; do
  if ! kill -0 $sandbox 2>/dev/null || ((SECONDS > 300)); then
    echo 'Cannot boot systemd. The package test needs root with the right to create namespaces and mounts.' >&2
    exit 1
  fi
  sleep 0.1
done
# Without --foreground, Ctrl-C would not reach the test.
timeout --foreground 600 nsenter --target "$init" --all --root --wd \
  env -i PATH="$PATH" bash /run/test/lifecycle.sh </dev/null
