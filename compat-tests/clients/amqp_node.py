"""A minimal queueing broker built on Qpid Proton, for tests/second_tier/amqp/nodes.rs.

Usage: amqp_node.py PORT
"""

import collections
import sys
import uuid

from proton import Condition, Delivery, Endpoint
from proton.handlers import MessagingHandler
from proton.reactor import Container


class Node(MessagingHandler):
    def __init__(self, url):
        super().__init__()
        self.url = url
        self.messages = collections.defaultdict(collections.deque)
        self.consumers = collections.defaultdict(list)
        self.sent = {}

    def on_start(self, event):
        event.container.listen(self.url)

    def on_link_opening(self, event):
        link = event.link
        if link.is_receiver:
            link.target.address = link.remote_target.address
            return
        requested = link.remote_source
        if requested.address == "missing":
            return
        link.source.address = str(uuid.uuid4()) if requested.dynamic else requested.address
        self.consumers[link.source.address].append(link)

    def on_link_opened(self, event):
        if event.link.is_sender and event.link.remote_source.address == "missing":
            event.link.condition = Condition("amqp:not-found", "no such node")
            event.link.close()

    def on_link_closing(self, event):
        self.remove_consumer(event.link)

    def on_disconnected(self, event):
        for consumers in self.consumers.values():
            consumers[:] = [link for link in consumers if link.connection != event.connection]

    def remove_consumer(self, link):
        if link.is_sender and link in self.consumers[link.source.address]:
            self.consumers[link.source.address].remove(link)

    def dispatch(self, address):
        messages = self.messages[address]
        for consumer in self.consumers[address]:
            while messages and consumer.credit and consumer.state & Endpoint.LOCAL_ACTIVE:
                message = messages.popleft()
                self.sent[consumer.send(message).tag, consumer.name] = message

    def on_sendable(self, event):
        self.dispatch(event.link.source.address)

    def on_message(self, event):
        address = event.link.target.address
        self.messages[address].append(event.message)
        self.dispatch(address)

    def on_settled(self, event):
        message = self.sent.pop((event.delivery.tag, event.link.name), None)
        if message and event.delivery.remote_state in (Delivery.RELEASED, Delivery.MODIFIED):
            address = event.link.source.address
            self.messages[address].appendleft(message)
            self.dispatch(address)


Container(Node(f"127.0.0.1:{sys.argv[1]}")).run()
