"""A stock client of a broker's cluster: librdkafka, nats-py or py-amqp, with its default timers.

Usage: cluster_client.py (kafka|nats|amqp) (settle|echo) ADDRESS...

`settle` creates the replicated topics, streams or queues, and waits until they are healthy.
`echo` sends each line of input to the one named `stock`, and prints what it reads from there.
"""

import asyncio
import itertools
import sys
import threading
import time

import amqp
import nats
from confluent_kafka import Consumer, ElectionType, Producer
from confluent_kafka.admin import AdminClient, NewTopic

BROKER, ACTION, *ADDRESSES = sys.argv[1:]
NAMES = ["stock", "kafka", "nats", "amqp091", "amqp10"]
NAMES = [name for name in NAMES if name.startswith(("stock", BROKER))]
KAFKA = {"bootstrap.servers": ",".join(ADDRESSES), "log_level": 0}
NATS = [f"nats://{address}" for address in ADDRESSES]
KEYS = 24
# The default of RabbitMQ, in seconds.
HEARTBEAT = 60


def retry(action):
    """Calls `action` until it succeeds. The test has the time limit."""
    while True:
        try:
            return action()
        except Exception as error:
            print(repr(error), file=sys.stderr)
            time.sleep(1)


def show(payload):
    print(payload.decode().strip(), flush=True)


def settle_kafka():
    admin = AdminClient(KAFKA)
    topics = admin.list_topics(timeout=10).topics
    for name in set(NAMES) - set(topics):
        admin.create_topics([NewTopic(name, 6, 3)])[name].result()
    # A node that was frozen still lists itself as in sync, so every node is asked.
    for address in ADDRESSES:
        topics = AdminClient({**KAFKA, "bootstrap.servers": address}).list_topics(timeout=10).topics
        in_sync = {len(partition.isrs) for topic in topics.values() for partition in topic.partitions.values()}
        assert set(NAMES) <= set(topics) and in_sync == {3}, f"{address} has {in_sync} replicas in sync"
    admin.elect_leaders(ElectionType.PREFERRED).result()


def echo_kafka():
    def write():
        producer = Producer({**KAFKA, "enable.idempotence": True})
        for line in sys.stdin.buffer:
            producer.produce("stock", line, str(int(line) % KEYS))
            producer.poll(0)

    threading.Thread(target=write, daemon=True).start()
    consumer = Consumer({**KAFKA, "group.id": "stock", "auto.offset.reset": "earliest"})
    consumer.subscribe(["stock"])
    while True:
        if (record := consumer.poll(1)) and not record.error():
            show(record.value())


async def settle_nats():
    async with await nats.connect(NATS) as client:
        for name in NAMES:
            await client.jetstream().add_stream(name=name, subjects=[f"{name}.>"], num_replicas=3)
            cluster = (await client.jetstream().stream_info(name)).cluster
            assert cluster.leader and all(replica.current for replica in cluster.replicas)


async def echo_nats():
    stream = (await nats.connect(NATS)).jetstream()
    consumer = await stream.pull_subscribe("stock.>", "stock")

    async def insist(action):
        while True:
            try:
                return await action()
            except (nats.errors.Error, asyncio.TimeoutError):
                await asyncio.sleep(0.25)

    async def write():
        while line := await asyncio.to_thread(input):
            await insist(lambda: stream.publish("stock.k", line.encode(), headers={"Nats-Msg-Id": line}))

    async def read():
        while True:
            for message in await insist(consumer.fetch):
                show(message.data)
                await insist(message.ack)

    await asyncio.gather(write(), read())


def settle_amqp():
    for address in ADDRESSES:
        with amqp.Connection(address) as connection:
            for name in NAMES:
                quorum = {"x-queue-type": "quorum"}
                connection.channel().queue_declare(name, durable=True, auto_delete=False, arguments=quorum)


def echo_amqp():
    """The library does not reconnect, so each direction dials the next address after an error."""
    unconfirmed = []

    def write(channel):
        while True:
            if not unconfirmed:
                unconfirmed.append(sys.stdin.buffer.readline())
            channel.basic_publish_confirm(amqp.Message(unconfirmed[0]), routing_key="stock", confirm_timeout=HEARTBEAT)
            unconfirmed.clear()

    def read(channel):
        def receive(message):
            show(message.body)
            channel.basic_ack(message.delivery_tag)

        channel.basic_consume("stock", callback=receive)
        while True:
            channel.connection.drain_events(HEARTBEAT)

    def run(direction, addresses):
        connection = amqp.Connection(next(addresses))
        try:
            connection.connect()
            direction(connection.channel())
        finally:
            connection.collect()

    writers, readers = itertools.cycle(ADDRESSES), itertools.cycle(ADDRESSES)
    threading.Thread(target=retry, args=[lambda: run(write, writers)], daemon=True).start()
    retry(lambda: run(read, readers))


main = globals()[f"{ACTION}_{BROKER}"]
retry(lambda: asyncio.run(main()) if BROKER == "nats" else main())
