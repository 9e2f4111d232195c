"""One libzmq socket controlled through stdin, for the gateway's end-to-end tests.

The first line describes the socket, such as {"type": "PUSH", "connect": ["tcp://..."]}, and the
reply is {"bound": ENDPOINT}. Each further line is a step, and its reply is {"done": RESULT} or
{"error": TEXT}.

Step                 Action                                  Result
{"send": [0, 500]}   send messages with these numbers        the count
{"receive": 500}     receive this many messages              their numbers in order
{"ask": [0, 500]}    send requests and expect "re:N"         the count
{"answer": 500}      reply to this many requests             the count
{"frames": [["a"]]}  send messages with these frames         the count
{"raw": 1}           receive this many messages              their frames
{"timeout_ms": 100}  set the send and receive timeouts       0

The start of a long result is printed first, in lines of {"partial": [...]}.
"""

import json
import sys

import zmq


# The test truncates output lines at a few KiB.
MAX_ITEMS_PER_LINE = 400


def report(**fields):
    done = fields.get("done")
    while isinstance(done, list) and len(done) > MAX_ITEMS_PER_LINE:
        print(json.dumps({"partial": done[:MAX_ITEMS_PER_LINE]}), flush=True)
        done = fields["done"] = done[MAX_ITEMS_PER_LINE:]
    print(json.dumps(fields), flush=True)


def open_socket(context, job):
    socket = context.socket(getattr(zmq, job["type"]))
    # Unlimited queues, so that only the gateway can lose messages.
    socket.sndhwm = socket.rcvhwm = 0
    socket.linger = 0
    socket.rcvtimeo = socket.sndtimeo = 30_000
    if "identity" in job:
        socket.identity = job["identity"].encode()
    if "keys" in job:
        keys = job["keys"]
        side = job["side"]
        socket.curve_publickey = keys[side].encode()
        socket.curve_secretkey = keys[side + "_secret"].encode()
        if side == "server":
            socket.curve_server = True
        else:
            socket.curve_serverkey = keys["server"].encode()
    if "login" in job:
        user, password = job["login"]
        socket.plain_username, socket.plain_password = user.encode(), password.encode()
    for prefix in job.get("subscribe", []):
        socket.subscribe(prefix)
    for endpoint in job.get("bind", []):
        socket.bind(endpoint)
    for endpoint in job.get("connect", []):
        socket.connect(endpoint)
    return socket


def message(socket, number):
    if socket.type == zmq.PUB:
        return [b"t.%d" % (number % 7), b"%d" % number]
    return [b"%d" % number]


def step(socket, job):
    if "timeout_ms" in job:
        socket.rcvtimeo = socket.sndtimeo = job["timeout_ms"]
        return 0
    if "send" in job:
        for number in range(*job["send"]):
            socket.send_multipart(message(socket, number))
        return job["send"][1] - job["send"][0]
    if "receive" in job:
        numbers = []
        for _ in range(job["receive"]):
            frames = socket.recv_multipart()
            numbers.append(int(frames[-1]))
            assert socket.type != zmq.SUB or frames[0] == b"t.%d" % (numbers[-1] % 7), frames
        return numbers
    if "ask" in job:
        prefix = job.get("prefix", "re:").encode()
        # REQ must alternate. DEALER sends all requests before it reads the replies.
        if socket.type == zmq.REQ:
            for number in range(*job["ask"]):
                socket.send(b"%d" % number)
                assert socket.recv() == prefix + b"%d" % number
        else:
            for number in range(*job["ask"]):
                socket.send_multipart([b"%d" % number, b"", b"%d" % number])
            for _ in range(*job["ask"]):
                number, delimiter, reply = socket.recv_multipart()
                assert delimiter == b"" and reply == prefix + number, (number, reply)
        return job["ask"][1] - job["ask"][0]
    if "answer" in job:
        for _ in range(job["answer"]):
            *envelope, request = socket.recv_multipart()
            socket.send_multipart([*envelope, b"re:" + request])
        return job["answer"]
    if "frames" in job:
        for frames in job["frames"]:
            socket.send_multipart([frame.encode("latin-1") for frame in frames])
        return len(job["frames"])
    messages = [socket.recv_multipart() for _ in range(job["raw"])]
    return [[frame.decode("latin-1") for frame in frames] for frames in messages]


def main():
    context = zmq.Context()
    socket = open_socket(context, json.loads(sys.stdin.readline()))
    report(bound=socket.last_endpoint.decode().strip("\0"))
    for line in sys.stdin:
        try:
            report(done=step(socket, json.loads(line)))
        except Exception as error:  # report every failure to the test
            report(error=f"{type(error).__name__}: {error}")
    context.destroy(linger=0)


if __name__ == "__main__":
    main()
