"""MQTT devices that record which messages were acknowledged, and when they could connect."""

import itertools
import os
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from sandbox import TIMEOUT, wait_until

# Seconds between two devices, which is the resolution of a gap.
INTERVAL = 0.2


def packet(kind, body):
    return bytes([kind, len(body)]) + body


def string(text):
    return len(text).to_bytes(2, "big") + text.encode()


class Devices:
    """Each device connects and publishes its own name at QoS 1."""

    def __init__(self, address):
        self.address = address
        self.acknowledged = set()
        self.connected_at = []
        self.stopped = threading.Event()
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()

    def run(self):
        with ThreadPoolExecutor(64) as pool:
            while not self.stopped.wait(INTERVAL):
                pool.submit(self.publish, os.urandom(8).hex())

    def publish(self, name):
        # A failure ends only this device.
        with socket.create_connection((self.address, 1883), timeout=5) as connection:
            replies = connection.makefile("rb")
            connection.sendall(packet(0x10, string("MQTT") + b"\x04\x02\0\x3c" + string(name)))
            if replies.read(4) != packet(0x20, b"\0\0"):
                return
            self.connected_at.append(time.monotonic())
            connection.sendall(packet(0x32, string("readings/7") + b"\0\x01" + name.encode()))
            if replies.read(4) == packet(0x40, b"\0\x01"):
                self.acknowledged.add(name)
            connection.sendall(packet(0xE0, b""))

    def wait_for_service(self):
        expected = len(self.acknowledged) + 10
        wait_until("messages are acknowledged", lambda: len(self.acknowledged) >= expected)

    def gap_during(self, action):
        """Returns the longest time in seconds in which no device could connect."""
        self.wait_for_service()
        first = len(self.connected_at) - 1
        action()
        self.wait_for_service()
        return max(later - earlier for earlier, later in itertools.pairwise(self.connected_at[first:]))

    def stop(self):
        self.stopped.set()
        self.thread.join(TIMEOUT)


def answers_quic(udp, address):
    """A QUIC server answers an unknown version with version 0 (RFC 9000 §6)."""
    udp.settimeout(1)
    source_id = os.urandom(8)
    header = b"\xc0\x1a\x2a\x3a\x4a\x08" + os.urandom(8) + b"\x08" + source_id
    udp.sendto(header.ljust(1200, b"\0"), (address, 7443))
    try:
        while udp.recv(1500)[1:14] != b"\0\0\0\0\x08" + source_id:
            pass
    except OSError:
        return False
    return True
