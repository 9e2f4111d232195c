"""A Qpid Proton client for tests/second_tier/amqp/clients.rs. Prints one line per result.

Usage: amqp_proton.py JOB URL ADDRESS [COUNT]
"""

import sys
import time

from proton import Message, ProtonException
from proton.handlers import MessagingHandler
from proton.reactor import Container, DurableSubscription
from proton.utils import BlockingConnection, LinkDetached, SyncRequestResponse


class Send(MessagingHandler):
    """Sends `count` numbers, and prints how many were accepted."""

    def __init__(self, url, address, count):
        super().__init__()
        self.url, self.address, self.count = url, address, count
        self.sent = self.settled = self.accepted = 0

    def on_start(self, event):
        connection = event.container.connect(self.url, allowed_mechs="ANONYMOUS", reconnect=False)
        event.container.create_sender(connection, self.address)

    def on_sendable(self, event):
        while event.sender.credit and self.sent < self.count:
            body = str(self.sent).encode()
            message = Message(id=str(self.sent), subject="eu.new", inferred=True, body=body)
            message.properties = {"n": self.sent}
            event.sender.send(message)
            self.sent += 1

    def on_accepted(self, event):
        self.accepted += 1

    def on_settled(self, event):
        self.settled += 1
        if self.settled == self.count:
            print(self.accepted)
            event.connection.close()


class Receive(MessagingHandler):
    """Receives and prints `count` messages, granting credit in steps of 1, 10 and 100."""

    def __init__(self, url, address, count):
        super().__init__(prefetch=0)
        self.url, self.address, self.count = url, address, count
        self.steps, self.remaining, self.received = [100, 10, 1], 0, 0

    def grant(self, receiver):
        if self.remaining == 0 and self.received < self.count:
            step = self.steps.pop() if self.steps else 100
            self.remaining = min(step, self.count - self.received)
            receiver.flow(self.remaining)

    def on_start(self, event):
        connection = event.container.connect(self.url, allowed_mechs="ANONYMOUS", reconnect=False)
        self.grant(event.container.create_receiver(connection, self.address))

    def on_message(self, event):
        print(event.message.subject, bytes(event.message.body).decode(), flush=True)
        self.received += 1
        self.remaining -= 1
        if self.remaining < 0:
            raise OverflowError("more messages than credit")
        if self.received == self.count:
            event.connection.close()
        else:
            self.grant(event.receiver)


class Resume(MessagingHandler):
    """Receives and prints messages on a durable link.

    With a count, it receives that many and accepts only the even numbers. Without one, it drains
    the link and accepts everything.
    """

    def __init__(self, url, address, count):
        super().__init__(prefetch=0, auto_accept=False)
        self.url, self.address, self.count, self.received = url, address, count, 0

    def on_start(self, event):
        connection = event.container.connect(self.url, allowed_mechs="ANONYMOUS", reconnect=False)
        receiver = event.container.create_receiver(
            connection, self.address, name="jobs", options=DurableSubscription()
        )
        if self.count:
            receiver.flow(self.count)
        else:
            receiver.drain(100)

    def on_message(self, event):
        number = int(bytes(event.message.body))
        print(number, flush=True)
        self.received += 1
        if not self.count or number % 2 == 0:
            self.accept(event.delivery)
        if self.received == self.count:
            self.disconnect(event)

    def on_link_flow(self, event):
        if not self.count and event.link.credit == 0:
            self.disconnect(event)

    def disconnect(self, event):
        event.link.detach()
        event.connection.close()


class SendUntilAccepted(MessagingHandler):
    """Sends the remaining numbers as durable messages, 32 at a time, until the connection ends."""

    def __init__(self, url, address, remaining):
        super().__init__()
        self.url, self.address, self.remaining = url, address, remaining
        self.waiting, self.unsettled = sorted(remaining, reverse=True), {}

    def on_start(self, event):
        connection = event.container.connect(self.url, allowed_mechs="ANONYMOUS", reconnect=False)
        event.container.create_sender(connection, self.address)

    def on_sendable(self, event):
        while event.link.credit and self.waiting and len(self.unsettled) < 32:
            number = self.waiting.pop()
            message = Message(subject="a", durable=True, inferred=True, body=str(number).encode())
            delivery = event.link.send(message)
            self.unsettled[delivery.tag] = number

    def on_settled(self, event):
        number = self.unsettled.pop(event.delivery.tag)
        if event.delivery.remote_state == event.delivery.ACCEPTED:
            self.remaining.remove(number)
        else:
            self.waiting.append(number)
        self.on_sendable(event)
        if not self.remaining:
            event.connection.close()

    def on_disconnected(self, event):
        event.container.stop()


def call(url, address, count):
    connection = BlockingConnection(url, timeout=15, allowed_mechs="ANONYMOUS")
    requester = SyncRequestResponse(connection, address)
    for number in range(count):
        reply = requester.call(Message(subject="price", inferred=True, body=str(number).encode()))
        print(bytes(reply.body).decode())
    connection.close()


def refused(url, address, _count):
    connection = BlockingConnection(url, timeout=15, allowed_mechs="ANONYMOUS")
    for create in (connection.create_sender, connection.create_receiver):
        try:
            create(address)
            print("attached")
        except LinkDetached as error:
            print(error.condition)
    connection.close()


def twice(url, address):
    """Prints a message's peer, steals the link from a second connection, and prints the error."""

    def attach():
        container = Container()
        container.container_id = "reader"
        connection = BlockingConnection(
            url, timeout=15, container=container, allowed_mechs="ANONYMOUS"
        )
        return connection.create_receiver(address, name="jobs", options=DurableSubscription())

    older = attach()
    print(older.receive().properties["x_weida_peer"])
    newer = attach()
    try:
        older.receive()
    except LinkDetached as error:
        print(error.condition)
    newer.connection.close()


def deliver(url, address, count):
    """Sends numbers one at a time, reconnecting and resending until each is accepted."""
    number = 0
    while number < count:
        try:
            connection = BlockingConnection(url, timeout=10, allowed_mechs="ANONYMOUS")
            sender = connection.create_sender(address)
            while number < count:
                sender.send(Message(subject="a", inferred=True, body=str(number).encode()))
                number += 1
            connection.close()
        except (ProtonException, OSError) as error:
            print(number, error, file=sys.stderr, flush=True)
            time.sleep(0.05)
    print(number, flush=True)


job, url, address = sys.argv[1:4]
count = int(sys.argv[4]) if len(sys.argv) > 4 else 1
match job:
    case "send":
        Container(Send(url, address, count)).run()
    case "receive":
        Container(Receive(url, address, count)).run()
    case "resume":
        container = Container(Resume(url, address, count))
        # The container ID and the link name identify the durable link.
        container.container_id = "reader"
        container.run()
    case "deliver":
        deliver(url, address, count)
    case "insist":
        numbers = set(range(int(sys.argv[5]), count))
        print("begun", flush=True)
        while numbers:
            Container(SendUntilAccepted(url, address, numbers)).run()
            time.sleep(0.05)
        print("done", flush=True)
    case "twice":
        twice(url, address)
    case "call":
        call(url, address, count)
    case "refused":
        refused(url, address, count)
