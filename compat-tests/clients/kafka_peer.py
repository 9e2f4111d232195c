"""An independent Kafka client for the tests, on librdkafka.

Usage: kafka_peer.py BOOTSTRAP

Each line of input is a JSON list of a function's name and its arguments. Each line of output is
its result as `{"ok": ...}` or `{"error": ...}`. Bytes are text in Latin-1.
"""

import json
import sys
import time

from confluent_kafka import OFFSET_BEGINNING, Consumer, ConsumerGroupTopicPartitions
from confluent_kafka import KafkaException, Producer, TopicPartition
from confluent_kafka import admin as api

SETTINGS = {
    "bootstrap.servers": sys.argv[1],
    "log_level": 0,
    "reconnect.backoff.max.ms": 500,
    "socket.timeout.ms": 8000,
    "topic.metadata.refresh.interval.ms": 2000,
}
PRODUCER = {
    **SETTINGS,
    "enable.idempotence": True,
    "partitioner": "murmur2_random",
    "request.timeout.ms": 5000,
    "message.max.bytes": 4_000_000,
    "linger.ms": 1,
}
TIMEOUT = 120

admin = api.AdminClient(SETTINGS)
producer = Producer(PRODUCER)
readers = {}
members = {}


def wait(futures):
    return {key: future.result() for key, future in futures.items()}


def until(condition):
    deadline = time.time() + TIMEOUT
    while time.time() < deadline:
        try:
            if condition():
                return
        except KafkaException:
            pass
        time.sleep(0.1)
    raise TimeoutError


def ready(brokers):
    until(lambda: len(admin.list_topics(timeout=2).brokers) == brokers)


def partitions(topic):
    found = admin.list_topics(timeout=20).topics.get(topic)
    return len(found.partitions) if found else 0


def ends(topic, count=None):
    """Returns the offset of each partition's next record."""
    asked = {TopicPartition(topic, n): api.OffsetSpec.latest() for n in range(count or partitions(topic))}
    listed = wait(admin.list_offsets(asked, request_timeout=20)) if asked else {}
    return [listed[partition].offset for partition in asked]


def create(topic, count, config):
    replicas = len(admin.list_topics(timeout=20).brokers)
    new = api.NewTopic(topic, count, replicas, config=config)
    # With ZooKeeper, a deleted topic keeps its name for a moment after it has left the metadata.
    until(lambda: wait(admin.create_topics([new], validate_only=True)))
    wait(admin.create_topics([new], request_timeout=TIMEOUT))
    until(lambda: len(ends(topic)) == count)


def grow(topic, count):
    wait(admin.create_partitions([api.NewPartitions(topic, count)]))
    until(lambda: len(ends(topic)) == count)


def delete(topic):
    wait(admin.delete_topics([topic]))
    until(lambda: not partitions(topic))


def delete_records(topic, before):
    wait(admin.delete_records([TopicPartition(topic, 0, before)]))


def encode(text):
    return None if text is None else text.encode("latin-1")


def decode(data):
    return None if data is None else data.decode("latin-1")


def write(client, topic, records):
    errors = []
    for record in records:
        arguments = {
            "key": encode(record.get("key")),
            "value": encode(record.get("value")),
            "headers": [(name, encode(value)) for name, value in record.get("headers", [])],
            "partition": record.get("partition", -1),
            "timestamp": record.get("timestamp", 0),
            "on_delivery": lambda error, _: error and errors.append(error),
        }
        for _ in range(record.get("copies", 1)):
            client.produce(topic, **arguments)
    if client.flush(TIMEOUT) or errors:
        raise RuntimeError(f"the records were not confirmed: {errors[:1]}")


def produce(topic, records, settings=None):
    """With `settings`, a new producer is used, which knows the topic as it is now."""
    write(producer if settings is None else Producer({**PRODUCER, **settings}), topic, records)


def transact(topic, transactions):
    """Writes each list of records in a transaction, and commits it if its flag is set."""
    client = Producer({**PRODUCER, "transactional.id": topic})
    client.init_transactions(TIMEOUT)
    for commits, records in transactions:
        client.begin_transaction()
        write(client, topic, records)
        (client.commit_transaction if commits else client.abort_transaction)(TIMEOUT)


def read(topic):
    """Returns the committed records that have arrived since the last call."""
    if topic not in readers:
        settings = {"group.id": "unused", "enable.auto.commit": False, "fetch.wait.max.ms": 100}
        assigned = [TopicPartition(topic, n, OFFSET_BEGINNING) for n in range(partitions(topic))]
        readers[topic] = Consumer({**SETTINGS, **settings})
        readers[topic].assign(assigned)
    return [
        {
            "partition": message.partition(),
            "timestamp": message.timestamp()[1],
            "key": decode(message.key()),
            "value": decode(message.value()),
            "headers": [[name, decode(value)] for name, value in message.headers() or []],
        }
        for message in readers[topic].consume(10_000, 0.02)
        if not message.error()
    ]


def join(topic, assignor):
    """Joins the group that has the topic's name, in place of this script's previous member."""
    if topic in members:
        members[topic].close()
    settings = {"group.id": topic, "partition.assignment.strategy": assignor, "auto.offset.reset": "earliest"}
    members[topic] = Consumer({**SETTINGS, **settings})
    members[topic].subscribe([topic])


def poll(topic):
    """Returns the member's partitions, and the values that it has received since the last call."""
    values = [decode(message.value()) for message in members[topic].consume(100, 0.1) if not message.error()]
    return {"partitions": [at.partition for at in members[topic].assignment()], "values": values}


def groups(topic):
    """Returns the number of members and the sum of the offsets of each group of the topic."""
    found = []
    for group in sorted(g.group_id for g in admin.list_consumer_groups().result().valid):
        listed = wait(admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(group)]))[group]
        offsets = [at.offset for at in listed.topic_partitions if at.topic == topic]
        if offsets:
            joined = wait(admin.describe_consumer_groups([group]))[group].members
            found.append({"members": len(joined), "committed": sum(offsets)})
    return found


def delete_groups():
    wait(admin.delete_consumer_groups([g.group_id for g in admin.list_consumer_groups().result().valid]))


def set_password(user, password):
    """Gives the user a password for SCRAM-SHA-256 only."""
    info = api.ScramCredentialInfo(api.ScramMechanism.SCRAM_SHA_256, 4096)
    wait(admin.alter_user_scram_credentials([api.UserScramCredentialUpsertion(user, info, password.encode())]))


def allow(user, operation, kind, name):
    resource, pattern = api.ResourceType[kind], api.ResourcePatternType.LITERAL
    permission = api.AclOperation[operation], api.AclPermissionType.ALLOW
    wait(admin.create_acls([api.AclBinding(resource, name, pattern, f"User:{user}", "*", *permission)]))


for line in sys.stdin:
    name, *arguments = json.loads(line)
    try:
        reply = {"ok": globals()[name](*arguments)}
    except Exception as error:
        reply = {"error": repr(error)}
    print(json.dumps(reply), flush=True)
