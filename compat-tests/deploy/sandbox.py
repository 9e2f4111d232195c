"""Runs tests in their own namespaces and control groups, so that nothing outlives them."""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
CACHE = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "weida"
TARGET = REPOSITORY / os.environ.get("CARGO_TARGET_DIR", "target")
GATEWAY = REPOSITORY / os.environ.get("WEIDA_TEST_GATEWAY", TARGET / "debug/weida-gateway")
# The address at which containers reach the test's own processes.
HOST = "10.77.0.1"
# The address of the network namespace `outside`.
OUTSIDE = "10.77.0.2"
# Seconds after which a wait has failed.
TIMEOUT = 180

CGROUPS = Path("/sys/fs/cgroup")
TOOLS = ["venv/bin", "conda/bin", "kubernetes/bin", "node-tools/bin", "engines/usr/bin", "engines/usr/sbin"]


def attempt(script, stdin=""):
    """Runs a shell script, which may fail."""
    return subprocess.run(["bash", "-c", script], input=stdin, capture_output=True, text=True, timeout=3 * TIMEOUT)


def run(script, stdin=""):
    """Runs a shell script that must succeed, and returns its stdout."""
    result = attempt(script, stdin)
    assert result.returncode == 0, f"{script}\n{result.stdout}{result.stderr}"
    return result.stdout


def start(command):
    """Starts a server, with a log that is named after its program."""
    arguments = command.split()
    with open(f"{arguments[0]}.log", "a") as log:
        return subprocess.Popen(arguments, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def write(name, text):
    """Writes a file, and returns its absolute path."""
    path = Path(name).absolute()
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def wait_until(description, probe):
    deadline = time.monotonic() + TIMEOUT
    while not (value := probe()):
        assert time.monotonic() < deadline, f"timed out waiting until {description}"
        time.sleep(1)
    return value


def report(test, result):
    """Adds a row to the summary of compat-tests/long."""
    print(f"{test}: {result}", flush=True)
    with open(os.environ.get("WEIDA_REPORT", os.devnull), "a") as summary:
        print(f"| {test} | {result} |", file=summary)


def hierarchies():
    """Returns the controllers, the mount point and our group for each hierarchy of cgroup v1."""
    if (CGROUPS / "cgroup.controllers").exists():
        return []
    rows = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    return [(names, CGROUPS / names.removeprefix("name="), path[1:]) for _, names, path in rows if names]


def run_in_sandbox():
    """Starts this program again in the sandbox, and returns its exit code."""
    # In cgroup v2, only the root may have both processes and children with controllers.
    parents = [mount / path for _, mount, path in hierarchies()] or [CGROUPS]
    groups = [parent / f"weida-test-{os.getpid()}" for parent in parents]
    for group in groups:
        group.mkdir()
        for name in ["cpuset.cpus", "cpuset.mems"]:
            if (group.parent / name).exists():
                (group / name).write_text((group.parent / name).read_text())
        # On a busy machine, the whole sandbox would otherwise get the time of one process.
        if (group / "cpu.shares").exists():
            (group / "cpu.shares").write_text("4096")

    folder = tempfile.mkdtemp(prefix="weida.")
    path = ":".join([*(str(CACHE / tools) for tools in TOOLS), os.environ["PATH"], "/usr/sbin"])
    environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    environment.update(WEIDA_SANDBOX="1", PATH=path, HOME=folder, XDG_CACHE_HOME=str(CACHE.parent))
    unshare = "unshare --net --mount --uts --ipc --pid --kill-child --mount-proc".split()
    # Only the child joins the groups, because the sandbox must be able to move all their processes.
    joins = "".join(f"echo 0 > {group}/cgroup.procs; " for group in groups)
    join = ["bash", "-ec", joins + 'exec unshare --cgroup "$@"', "join"]
    # This shell stays, to reap the processes that containers leave behind.
    init = ["bash", "-c", '"$@"; exit $?', "init"]
    test = [sys.executable, "-B", os.path.abspath(sys.argv[0]), *sys.argv[1:]]
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    child = subprocess.Popen(unshare + join + init + test, cwd=folder, env=environment)
    try:
        return child.wait()
    finally:
        child.kill()
        for group in groups:
            wait_until(f"{group} is empty", lambda: attempt(f"find {group} -depth -type d -delete").returncode == 0)
        if child.wait() != 0:
            print(attempt(f"tail -n 5 {folder}/*.log | cut -c -250").stdout)
        shutil.rmtree(folder)


def prepare_sandbox():
    mounts = hierarchies()
    run(f"umount -R {CGROUPS}")
    for folder in ["/run", "/var/log", "/var/lib", CGROUPS]:
        run(f"mount -t tmpfs none {folder}")
    for names, mount, _ in mounts:
        run(f"mkdir {mount} && mount -t cgroup -o {names} cgroup {mount}")
    if not mounts:
        run(f"mount -t cgroup2 none {CGROUPS} && mkdir {CGROUPS}/test")
        for pid in (CGROUPS / "cgroup.procs").read_text().split():
            (CGROUPS / "test/cgroup.procs").write_text(pid)
        for name in (CGROUPS / "cgroup.controllers").read_text().split():
            (CGROUPS / "cgroup.subtree_control").write_text(f"+{name}")
    run(f"""set -e
        mount --make-rshared /
        hostname node
        ip link set lo up
        ip netns add outside
        ip link add uplink type veth peer name uplink netns outside
        ip address add {HOST}/24 dev uplink
        ip link set uplink up
        ip -n outside address add {OUTSIDE}/24 dev uplink
        ip -n outside link set uplink up
        ip route add default via {OUTSIDE}
        ln -s {REPOSITORY}/docker docker""")


def main():
    """Runs the tests that the arguments name, or all, in a new working directory."""
    if "WEIDA_SANDBOX" not in os.environ:
        sys.exit(run_in_sandbox())
    prepare_sandbox()
    unittest.main(verbosity=2, failfast=True, warnings="ignore")
