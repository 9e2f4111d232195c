"""A Qpid Proton client that sends and receives large messages frame by frame.

Usage: amqp_large.py send|receive PORT ADDRESS STEP...

Each step transfers one message and prints one line. A body consists of 64 KiB blocks, each of which
holds its index in eight bytes, followed by zeros.

    send      MIB            sends MIB mebibytes and prints the outcome
              abort:MIB      sends half, prints `half`, waits for a line on stdin, and aborts
              beside:MIB     sends a complete 4 MiB message on another link after the first half
              crowded:MIB    sends while 31 other sessions are idle
    receive   accept         accepts the message and prints its size
              release        like `accept`, but releases the message
"""

import socket
import struct
import sys

from proton import Connection, Delivery, Endpoint, Message, Transport

BLOCK = 64 << 10
DATA = b"\x00\x53\x75\xb0"


def block(number):
    return struct.pack(">Q", number) + bytes(BLOCK - 8)


def run_until(condition):
    """Drives the transport by hand, because Proton's reactor buffers whole messages."""
    while True:
        while (pending := transport.pending()) > 0:
            sock.sendall(transport.peek(pending))
            transport.pop(pending)
        if link.state & Endpoint.REMOTE_CLOSED:
            print(link.remote_condition.name, flush=True)
            sys.exit(0)
        if condition():
            return
        transport.push(sock.recv(transport.capacity()) or sys.exit("connection closed"))


def send(tag, step):
    mode, _, size = step.rpartition(":")
    blocks = int(size) * 16
    idle = [connection.session() for _ in range(31 if mode == "crowded" else 0)]
    for other in idle:
        other.open()
    run_until(lambda: link.credit and all(other.state & Endpoint.REMOTE_ACTIVE for other in idle))
    delivery = link.delivery(str(tag))
    head = Message(subject="large", content_type="video/mp4").encode()
    link.stream(head + DATA + struct.pack(">I", blocks * BLOCK))
    for number in range(blocks):
        if mode == "beside" and number == blocks // 2:
            other = session.sender("beside")
            other.target.address = address
            other.open()
            run_until(lambda: other.credit)
            body = b"".join(map(block, range(64)))
            extra = other.send(Message(subject="large", inferred=True, body=body))
            run_until(lambda: not extra.pending)
        if mode == "abort" and number == blocks // 2:
            print("half", flush=True)
            sys.stdin.readline()
            delivery.abort()
            run_until(lambda: True)
            return "aborted"
        link.stream(block(number))
        run_until(lambda: not delivery.pending)
    assert not delivery.remote_state, "received an outcome before the last frame"
    link.advance()
    run_until(lambda: delivery.remote_state)
    delivery.settle()
    return str(delivery.remote_state).lower()


def receive(_tag, step):
    link.flow(1)
    run_until(lambda: link.current)
    delivery, received, size, number = link.current, b"", None, 0
    while delivery.partial or delivery.pending:
        run_until(lambda: delivery.pending or not delivery.partial)
        received += link.recv(BLOCK) or b""
        if size is None and DATA in received[:-4]:
            head, received = received.split(DATA, 1)
            message = Message()
            message.decode(head)
            assert message.subject == "large", message
            size, received = struct.unpack(">I", received[:4])[0], received[4:]
        while size and len(received) >= BLOCK:
            assert received[:BLOCK] == block(number), number
            received, number = received[BLOCK:], number + 1
    assert (number * BLOCK, received) == (size, b"")
    delivery.update(Delivery.ACCEPTED if step == "accept" else Delivery.RELEASED)
    delivery.settle()
    run_until(lambda: True)
    return size


job, port, address, *steps = sys.argv[1:]
sock = socket.create_connection(("127.0.0.1", int(port)), timeout=60)
sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
connection, transport = Connection(), Transport()
connection.container, transport.max_frame_size = "large", BLOCK
transport.bind(connection)
session = connection.session()
session.incoming_capacity = 16 * BLOCK
link = session.sender(job) if job == "send" else session.receiver(job)
link.source.address = link.target.address = address
for endpoint in (connection, session, link):
    endpoint.open()
for tag, step in enumerate(steps):
    print((send if job == "send" else receive)(tag, step), flush=True)
connection.close()
run_until(lambda: connection.state & Endpoint.REMOTE_CLOSED)
