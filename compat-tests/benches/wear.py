#!/usr/bin/env python3
"""Measures what a trickle of readings writes to a disk, and prints the table of docs/operations/sizing.md.

usage: compat-tests/bench wear [--seconds S]

Each case runs a gateway with its store on an ext4 loop device of its own, which needs root. A client
publishes ten readings of 100 bytes a second. The bytes are those that the device has received, so they
include the file system's journal.
"""
import argparse
import contextlib
import os
import pathlib
import socket
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor

READINGS_PER_SECOND = 10
WARM_UP_SECONDS = 10
SECTOR_BYTES = 512

LISTENER = """
[gateway]
data_dir = "{data}"
[admin]
bind = "127.0.0.1:0"
[store]
sync = "{sync}"
[[listener]]
name = "devices"
protocol = "mqtt"
bind = "127.0.0.1:{port}"
auth = ["anonymous"]
[[acl]]
principals = ["anonymous"]
publish = ["#"]
subscribe = ["#"]
"""
# Nothing listens at the webhook's port.
OUTAGE = """
[[broker]]
name = "hook"
url = "http://127.0.0.1:{closed_port}"
[[route]]
name = "readings"
from = {{ listener = "devices", topic = "plant/#" }}
to = {{ broker = "hook" }}
"""

# The title, where the readings go, their QoS, and `store.sync`.
CASES = [
    ("Spooled at QoS 0", "spool", 0, "group"),
    ("Spooled at QoS 1", "spool", 1, "group"),
    ("Queued for an absent subscriber at QoS 1", "session", 1, "group"),
    ("Retained at QoS 0", "retained", 0, "group"),
    ("Retained at QoS 1", "retained", 1, "group"),
    ('Spooled at QoS 1 with `store.sync = "off"`', "spool", 1, "off"),
]


def run(*command):
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()


@contextlib.contextmanager
def loop_device():
    """Yields a mounted folder, and a function that returns the bytes written to its device."""
    with contextlib.ExitStack() as stack:
        folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
        image, mount = folder / "image", folder / "mount"
        mount.mkdir()
        run("truncate", "--size", "1G", image)
        # A lazy initialization would write during the measurement.
        run("mkfs.ext4", "-b", "4096", "-E", "lazy_itable_init=0,lazy_journal_init=0", image)
        device = run("losetup", "--find", "--show", image)
        stack.callback(run, "losetup", "--detach", device)
        run("mount", device, mount)
        stack.callback(run, "umount", mount)
        statistics = pathlib.Path("/sys/block", os.path.basename(device), "stat")
        yield mount, lambda: int(statistics.read_text().split()[6]) * SECTOR_BYTES


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def text(value):
    return len(value).to_bytes(2, "big") + value.encode()


def packet(first_byte, body):
    assert len(body) < 128
    return bytes([first_byte, len(body)]) + body


def connect(port, client_id, is_clean):
    for _ in range(300):
        with contextlib.suppress(ConnectionRefusedError):
            client = socket.create_connection(("127.0.0.1", port), timeout=30)
            client.sendall(packet(0x10, text("MQTT") + bytes([4, 2 * is_clean, 0, 0]) + text(client_id)))
            assert client.recv(4, socket.MSG_WAITALL) == b"\x20\x02\0\0"
            return client
        time.sleep(0.1)
    raise TimeoutError("the gateway has not started")


def publish(client, qos, is_retained, seconds):
    started = time.monotonic()
    for number in range(seconds * READINGS_PER_SECOND):
        body = text("plant/7") + (b"\0\1" if qos else b"") + os.urandom(100)
        client.sendall(packet(0x30 | qos << 1 | is_retained, body))
        if qos:
            assert client.recv(4, socket.MSG_WAITALL) == b"\x40\x02\0\1"
        time.sleep(max(0, started + (number + 1) / READINGS_PER_SECOND - time.monotonic()))


def measure(program, seconds, case):
    title, target, qos, sync = case
    with loop_device() as (mount, written), tempfile.NamedTemporaryFile("w") as file:
        port = free_port()
        config = LISTENER + (OUTAGE if target == "spool" else "")
        file.write(config.format(data=mount / "data", sync=sync, port=port, closed_port=free_port()))
        file.flush()
        gateway = subprocess.Popen([program, "run", "--config", file.name], stderr=subprocess.DEVNULL)
        try:
            if target == "session":
                with connect(port, "absent", is_clean=False) as subscriber:
                    subscriber.sendall(packet(0x82, b"\0\1" + text("plant/#") + b"\1"))
                    subscriber.recv(5, socket.MSG_WAITALL)
            with connect(port, "sensor", is_clean=True) as client:
                publish(client, qos, target == "retained", WARM_UP_SECONDS)
                run("sync", "--file-system", mount)
                before = written()
                publish(client, qos, target == "retained", seconds)
                per_second = (written() - before) / seconds
        finally:
            gateway.terminate()
            gateway.wait()
    return f"| {title} | {per_second / 1e3:.1f} | {per_second * 86_400 / 1e9:.2f} |"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program")
    parser.add_argument("--seconds", type=int, default=300)
    options = parser.parse_args()
    with ThreadPoolExecutor(len(CASES)) as pool:
        rows = list(pool.map(lambda case: measure(options.program, options.seconds, case), CASES))
    print("| Readings | kB a second | GB a day |", "| --- | --- | --- |", *rows, sep="\n")


if __name__ == "__main__":
    main()
