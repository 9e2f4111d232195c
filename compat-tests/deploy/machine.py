"""Boots systemd in private namespaces, on a copy-on-write view of this machine's root."""

import contextlib
import os
import subprocess
import tempfile
from pathlib import Path

from sandbox import TIMEOUT, attempt, wait_until

# Runs as process 1 of the new namespaces. $1 is a folder for the mounts, and $2 becomes /mnt.
BOOT = r"""set -eu
mount -t tmpfs none "$1"
mkdir "$1/changes" "$1/work" "$1/root"
mount -t overlay none -o "lowerdir=/,upperdir=$1/changes,workdir=$1/work" "$1/root"
cd "$1/root"
for folder in dev run tmp var/log etc/systemd/system var/lib/systemd; do
    mkdir -p "$folder"
    mount -t tmpfs -o mode=755 none "$folder"
done
chmod 1777 tmp
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty dev
mkdir dev/pts dev/shm
mount -t devpts -o newinstance,ptmxmode=666 none dev/pts
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd dev/fd
ln -s fd/0 dev/stdin
mount -t proc none proc
mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro none sys
mount -t cgroup2 none sys/fs/cgroup
mount --bind "$2" mnt
mkdir previous
pivot_root . previous
umount --lazy /previous

# Start only the journal and the bus, and none of the units that set up hardware or the kernel.
rm -rf /lib/systemd/system/*.wants /lib/systemd/system-generators /usr/sbin/policy-rc.d
ln -s /dev/null /etc/systemd/system/systemd-journald-audit.socket
printf '[Unit]\nWants=systemd-journald.service dbus.socket\n' >/etc/systemd/system/test.target
systemd-id128 new >/etc/machine-id
echo '127.0.0.1 localhost mqtt.example.com' >/etc/hosts
mount --make-rshared /
exec setpriv --bounding-set -sys_boot,-sys_module,-sys_rawio,-sys_time \
    env -i container=test /lib/systemd/systemd --unit=test.target
"""


class Machine:
    def __init__(self, pid):
        self.pid = pid

    def command(self, script):
        """Returns the arguments that run a shell script as root in /mnt."""
        enter = f"nsenter --target {self.pid} --mount --pid --net --uts --ipc --root --wd"
        environment = "env -i HOME=/root PATH=/usr/local/bin:/usr/sbin:/usr/bin"
        return [*enter.split(), *environment.split(), "bash", "-ec", f"cd /mnt\n{script}"]

    def attempt(self, script, stdin=""):
        """Runs a shell script, which may fail."""
        return subprocess.run(self.command(script), input=stdin, capture_output=True, text=True, timeout=TIMEOUT)

    def run(self, script, stdin=""):
        """Runs a shell script that must succeed, and returns its stdout and stderr."""
        result = self.attempt(script, stdin)
        assert result.returncode == 0, f"{script}\n{result.stdout}{result.stderr}"
        return result.stdout + result.stderr

    def wait_for(self, script):
        wait_until(f"`{script}` succeeds", lambda: self.attempt(script).returncode == 0)


def own_control_group():
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    mount = next(mount[1] for mount in mounts if mount[2] == "cgroup2")
    groups = Path("/proc/self/cgroup").read_text().splitlines()
    return Path(mount + next(group[3:] for group in groups if group.startswith("0::")))


@contextlib.contextmanager
def boot(shared):
    """Yields a running machine that has the folder `shared` at /mnt."""
    group = own_control_group() / f"weida-test-{os.getpid()}"
    group.mkdir()
    with tempfile.TemporaryDirectory(prefix="weida.") as mounts:
        join = ["sh", "-ec", f'echo 0 > {group}/cgroup.procs; exec "$@"', "join"]
        unshare = "unshare --mount --pid --net --uts --ipc --cgroup --kill-child".split()
        outer = subprocess.Popen([*join, *unshare, "sh", "-c", BOOT, "boot", mounts, shared], stdin=subprocess.DEVNULL)
        try:
            children = Path(f"/proc/{outer.pid}/task/{outer.pid}/children")
            pid = wait_until("process 1 exists", lambda: children.read_text().strip())
            # Before that, the process still has this machine's root.
            wait_until("systemd runs", lambda: Path(f"/proc/{pid}/comm").read_text() == "systemd\n")
            machine = Machine(pid)
            machine.wait_for("systemctl is-active test.target")
            yield machine
        finally:
            outer.kill()
            outer.wait()
            wait_until(f"{group} is empty", lambda: attempt(f"find {group} -depth -type d -delete").returncode == 0)
