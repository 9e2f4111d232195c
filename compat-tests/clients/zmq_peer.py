"""A test peer that uses pyzmq. It reads one JSON job per line from stdin.

A job gives a socket type, an endpoint to bind or connect, a security mechanism and an action. The
peer prints {"bound": ENDPOINT} when the socket is ready, then {"done": RESULT} or {"error": TEXT}.
"""

import itertools
import json
import sys
import time

import zmq
import zmq.auth.thread
import zmq.utils.monitor

TIMEOUT_MS = 20_000


def report(**fields):
    print(json.dumps(fields), flush=True)


def set_security(socket, job):
    mechanism = job.get("mechanism", "NULL")
    server = job.get("server", False)
    if mechanism == "PLAIN":
        if server:
            socket.plain_server = True
        else:
            socket.plain_username, socket.plain_password = b"ann", b"secret"
    elif mechanism == "CURVE":
        keys = job["keys"]
        if server:
            socket.curve_server = True
            socket.curve_secretkey = keys["server_secret"].encode()
            socket.curve_publickey = keys["server"].encode()
        else:
            socket.curve_serverkey = keys["server"].encode()
            socket.curve_secretkey = keys["client_secret"].encode()
            socket.curve_publickey = keys["client"].encode()


def numbered(count, size):
    for number in range(count):
        yield [b"topic", str(number).encode(), b"x" * size]


def send(socket, job):
    for frames in numbered(job["count"], job["size"]):
        socket.send_multipart(frames)
    return job["count"]


def receive(socket, job):
    for frames in numbered(job["count"], job["size"]):
        got = socket.recv_multipart()
        assert got == frames, (got[1], frames[1], len(got[2]))
    return job["count"]


def flood(socket, job):
    """Sends until the socket blocks, and returns the number of messages sent."""
    socket.sndtimeo = 300
    for number in itertools.count():
        try:
            socket.send_multipart([b"topic", str(number).encode(), b"x" * job["size"]])
        except zmq.Again:
            return number


def publish(socket, job):
    assert socket.recv() == b"\x01topic"
    return send(socket, job)


def echo(socket, job):
    for _ in range(job["count"]):
        socket.send_multipart(socket.recv_multipart())
    return job["count"]


def ask(socket, job):
    head = [part.encode() for part in job.get("head", [])]
    for frames in numbered(job["count"], job["size"]):
        socket.send_multipart(head + frames)
        got = socket.recv_multipart()
        assert got == head + frames, got[:3]
    return job["count"]


def watch(socket, job):
    """Connects, and records monitor events and messages for `seconds`."""
    monitor = socket.get_monitor_socket()
    socket.connect(job["watched"])
    counts, messages = {}, []
    end = time.monotonic() + job["seconds"]
    poller = zmq.Poller()
    poller.register(monitor, zmq.POLLIN)
    poller.register(socket, zmq.POLLIN)
    while time.monotonic() < end:
        ready = dict(poller.poll(50))
        if monitor in ready:
            name = zmq.Event(zmq.utils.monitor.recv_monitor_message(monitor)["event"]).name
            counts[name] = counts.get(name, 0) + 1
        if socket in ready:
            messages.append(socket.recv_multipart()[0].decode())
    socket.disable_monitor()
    return {"events": counts, "messages": messages}


def run_script(socket, job):
    """Runs `steps`: send a message, expect one, or expect none for some milliseconds."""
    for verb, value in job["steps"]:
        if verb == "send":
            socket.send_multipart([part.encode() for part in value])
        elif verb == "get":
            got = [part.decode() for part in socket.recv_multipart()]
            assert got == value, (got, value)
        elif verb == "nothing":
            assert not socket.poll(value), socket.recv_multipart()
        else:
            raise ValueError(verb)
    return len(job["steps"])


JOBS = {
    "send": send,
    "flood": flood,
    "receive": receive,
    "publish": publish,
    "echo": echo,
    "ask": ask,
    "watch": watch,
    "script": run_script,
}


def run(context, job):
    socket = context.socket(getattr(zmq, job["type"]))
    socket.linger = 2000
    socket.rcvtimeo = socket.sndtimeo = TIMEOUT_MS
    set_security(socket, job)
    if "identity" in job:
        socket.identity = job["identity"].encode()
    for option, value in job.get("options", {}).items():
        socket.set(getattr(zmq, option), value)
    for prefix in job.get("subscribe", []):
        socket.subscribe(prefix)
    try:
        if "bind" in job:
            socket.bind(job["bind"])
        elif "connect" in job:
            socket.connect(job["connect"])
        report(bound=socket.last_endpoint.decode())
        if job.get("hold"):
            sys.stdin.readline()
        report(done=JOBS[job["do"]](socket, job))
    except Exception as error:  # report every failure to the test
        report(error=f"{type(error).__name__}: {error}")
    finally:
        socket.close()


def main():
    context = zmq.Context()
    auth = zmq.auth.thread.ThreadAuthenticator(context)
    auth.start()
    auth.configure_plain(domain="*", passwords={"ann": "secret"})
    auth.configure_curve(domain="*", location=zmq.auth.CURVE_ALLOW_ANY)
    report(version=zmq.zmq_version())
    for line in sys.stdin:
        run(context, json.loads(line))
    auth.stop()
    context.destroy(linger=0)


if __name__ == "__main__":
    main()
