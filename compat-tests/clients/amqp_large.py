"""python-qpid-proton with bodies that it never has whole: `amqp_large.py send|receive PORT ADDRESS STEP...`, one message and one line for each step.

A body is blocks of 64 KiB, each its number in eight bytes and then zeros.

    send      MIB            sends so much, and prints the outcome
              abort:MIB      sends half, prints `half`, and aborts when it reads a line
              go:MIB         the same, but sends the rest then
              beside:MIB     the same, with a whole message of 4 MiB on another link instead of the pause
              crowded:MIB    sends so much beside 31 sessions that say nothing
    receive   accept         prints how many bytes came, or `aborted`
              release        the same, and gives the message back
              leave          ends after 2 MiB without a word
"""

import socket
import struct
import sys

from proton import Connection, Delivery, Endpoint, Message, Transport

BLOCK = 64 << 10
DATA = b"\x00\x53\x75\xb0"


def block(number):
    return struct.pack(">Q", number) + bytes(BLOCK - 8)


def until(condition):
    """Moves bytes between proton and the socket; its reactor would take all of a message first."""
    while True:
        while (pending := transport.pending()) > 0:
            wire.sendall(transport.peek(pending))
            transport.pop(pending)
        if link.state & Endpoint.REMOTE_CLOSED:
            print(link.remote_condition.name, flush=True)
            sys.exit(0)
        if condition():
            return
        transport.push(wire.recv(transport.capacity()) or sys.exit("the connection is gone"))


def send(tag, step):
    how, _, size = step.rpartition(":")
    blocks = int(size) * 16
    idle = [connection.session() for _ in range(31 if how == "crowded" else 0)]
    for other in idle:
        other.open()
    until(lambda: link.credit and all(other.state & Endpoint.REMOTE_ACTIVE for other in idle))
    delivery = link.delivery(str(tag))
    link.stream(Message(subject="large", content_type="video/mp4").encode() + DATA + struct.pack(">I", blocks * BLOCK))
    for number in range(blocks):
        if how == "beside" and number == blocks // 2:
            other = session.sender("beside")
            other.target.address = address
            other.open()
            until(lambda: other.credit)
            whole = other.send(Message(subject="large", inferred=True, body=b"".join(map(block, range(64)))))
            until(lambda: not whole.pending)
        if how in ("abort", "go") and number == blocks // 2:
            print("half", flush=True)
            sys.stdin.readline()
            if how == "abort":
                delivery.abort()
                until(lambda: True)
                return "aborted"
        link.stream(block(number))
        until(lambda: not delivery.pending)
    assert not delivery.remote_state, "an outcome before the last frame"
    link.advance()
    until(lambda: delivery.remote_state)
    delivery.settle()
    return str(delivery.remote_state).lower()


def receive(_tag, step):
    link.flow(1)
    until(lambda: link.current)
    delivery, came, size, number = link.current, b"", None, 0
    while delivery.partial or delivery.pending:
        until(lambda: delivery.pending or delivery.aborted or not delivery.partial)
        if delivery.aborted:
            break
        came += link.recv(BLOCK) or b""
        if size is None and DATA in came[:-4]:
            head, came = came.split(DATA, 1)
            message = Message()
            message.decode(head)
            assert message.subject == "large", message
            size, came = struct.unpack(">I", came[:4])[0], came[4:]
        while size and len(came) >= BLOCK:
            assert came[:BLOCK] == block(number), number
            came, number = came[BLOCK:], number + 1
        if step == "leave" and number >= 32:
            sys.exit(0)
    if delivery.aborted:
        delivery.settle()
        return "aborted"
    assert (number * BLOCK, came) == (size, b"")
    delivery.update(Delivery.ACCEPTED if step == "accept" else Delivery.RELEASED)
    delivery.settle()
    until(lambda: True)
    return size


job, port, address, *steps = sys.argv[1:]
wire = socket.create_connection(("127.0.0.1", int(port)), timeout=60)
wire.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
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
until(lambda: connection.state & Endpoint.REMOTE_CLOSED)
