"""Checks that libzmq applications work through the gateway as they do through zmq_proxy.

Usage: zmq_proxy.py CHECK ARGUMENT...

CHECK names a function below. Its arguments are the endpoints of the gateway's listeners.
"""

import json
import os
import struct
import subprocess
import sys
import tempfile
import time
import urllib.request

import zmq

context = zmq.Context()


def connect(kind, endpoint, **options):
    socket = context.socket(kind)
    socket.linger, socket.rcvtimeo = 0, 30_000
    for name, value in options.items():
        setattr(socket, name, value)
    socket.connect(endpoint)
    return socket


def subscribe(endpoint, publisher, probe, **options):
    """Returns a subscriber once the publisher's probe has reached it."""
    socket = connect(zmq.SUB, endpoint, **options)
    socket.subscribe(b"")
    while not socket.poll(100):
        publisher.send_multipart(probe)
    return socket


def burst(source, sink):
    publisher, probe = connect(zmq.PUB, source, sndhwm=0), [b"cam", b"probe"]
    stalled = subscribe(sink, publisher, probe, rcvhwm=1)
    subscriber = subscribe(sink, publisher, probe)
    for count, size in ((200, 256 << 10), (5000, 100)):
        for number in range(count):
            publisher.send_multipart([b"cam.%d" % (number % 7), b"%08d" % number + bytes(size)])
        for number in range(count):
            while (frames := subscriber.recv_multipart()) == probe:
                pass
            assert int(frames[1][:8]) == number, (number, frames[1][:8])
    stalled.close()


def unsubscribed(source, sink):
    publisher, subscriber = connect(zmq.PUB, source), connect(zmq.SUB, sink)
    subscriber.subscribe(b"a")
    while not subscriber.poll(100):
        publisher.send_multipart([b"a", b"probe"])
    publisher.send_multipart([b"b", b"old"])
    publisher.send_multipart([b"a", b"after"])
    while subscriber.recv_multipart()[1] != b"after":
        pass
    subscriber.subscribe(b"b")
    while not subscriber.poll(100):
        publisher.send_multipart([b"b", b"new"])
    assert subscriber.recv_multipart() == [b"b", b"new"]


def busy(sender, worker):
    """The worker stops reading for longer than a ping interval and timeout of 10 s each."""
    for number in range(5000):
        sender.send(b"%08d" % number + bytes(4000))
    for number in range(5000):
        assert int(worker.recv_multipart()[-1][:8]) == number
        if number == 0:
            time.sleep(22)


def busy_pull(source, sink):
    busy(connect(zmq.PUSH, source, sndhwm=0), connect(zmq.PULL, sink))


def busy_router(source, sink):
    busy(connect(zmq.DEALER, source, sndhwm=0), connect(zmq.ROUTER, sink))


def oversized(source, sink):
    sender, receiver = connect(zmq.PUSH, source), connect(zmq.PULL, sink)
    for too_large in ([b"rawblock", bytes(1_600_000), b""], [b""] * 20_000):
        sender.send_multipart(too_large)
        for number in range(50):
            sender.send(b"%d" % number)
        assert [int(receiver.recv()) for _ in range(50)] == list(range(50))


def conversation(source, sink):
    client, service = connect(zmq.DEALER, source, identity=b"ann"), connect(zmq.ROUTER, sink)
    # None of these gets a reply, and none has an empty delimiter frame.
    for number in range(1000):
        client.send_multipart([b"<IDS|MSG>", b"%d" % number])
    for number in range(1000):
        gateway, *frames = service.recv_multipart()
        assert frames == [b"ann", b"<IDS|MSG>", b"%d" % number], frames
    for number in range(100):
        service.send_multipart([gateway, b"unknown", b"dropped"])
        service.send_multipart([gateway, b"ann", b"%d" % number])
    assert [int(client.recv()) for _ in range(100)] == list(range(100))


def bitcoind(source, sink):
    publisher = connect(zmq.PUB, source)
    message = [b"hash/block", b"\xab\xcd", struct.pack("<I", 258)]
    frames = subscribe(sink, publisher, message).recv_multipart()
    assert frames == [b"btc.hash.block 258 abcd"], frames


def jupyter(*arguments):
    """Takes the endpoints of the five channels, the kernel's ports, and its gateway's admin URL."""
    from jupyter_client import BlockingKernelClient

    def connection(ports):
        names = ("shell_port", "control_port", "stdin_port", "hb_port", "iopub_port")
        return dict(zip(names, map(int, ports)), ip="127.0.0.1", transport="tcp", key="secret")

    with tempfile.TemporaryDirectory() as folder:
        path = os.path.join(folder, "kernel.json")
        with open(path, "w") as file:
            json.dump(connection(arguments[5:10]), file)
        command = [sys.executable, "-m", "ipykernel_launcher", "-f", path]
        kernel = subprocess.Popen(command, env=dict(os.environ, IPYTHONDIR=folder))
        try:
            # The kernel drops a request for input if that channel is not connected yet.
            wait_for_brokers(arguments[10])
            endpoints = arguments[:5]
            client = BlockingKernelClient()
            client.load_connection_info(connection(url.rsplit(":")[-1] for url in endpoints))
            use_kernel(client, connect(zmq.REQ, endpoints[3]))
            assert kernel.wait(30) == 0
        finally:
            kernel.kill()


def wait_for_brokers(admin):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    deadline = time.monotonic() + 60
    while True:
        with opener.open(f"{admin}/api/v1/brokers", timeout=30) as response:
            states = [broker["state"] for broker in json.load(response)["items"]]
        if states == ["running"] * 5:
            return
        assert time.monotonic() < deadline, states
        time.sleep(0.1)


def use_kernel(client, heartbeat):
    heartbeat.send(b"ping")
    assert heartbeat.recv() == b"ping"
    client.start_channels(hb=False)
    client.wait_for_ready(60)
    printed = []
    reply = client.execute_interactive(
        "print('hello', input('name? '))",
        timeout=30,
        stdin_hook=lambda request: client.input(request["content"]["prompt"] + "ann"),
        output_hook=lambda message: printed.append(message["content"].get("text", "")),
    )
    assert reply["content"]["status"] == "ok", reply
    assert "".join(printed) == "hello name? ann\n", printed
    assert client.shutdown(reply=True, timeout=30)["msg_type"] == "shutdown_reply"


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
    context.destroy(linger=0)
