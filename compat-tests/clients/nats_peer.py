"""Checks routes between two gateways from the outside, with the nats-py client.

`prepare URL` creates the streams and the bucket, and `run URL` runs the checks. See
tests/scenario/nats/python.rs.
"""

import asyncio
import sys

import nats
from nats.js.errors import NotFoundError

MESSAGES = 300
TIMEOUT = 30  # seconds


async def prepare(client):
    stream = client.jetstream()
    await stream.add_stream(name="IN", subjects=["in.>"])
    await stream.add_stream(name="OUT", subjects=["out.>"])
    await stream.add_stream(name="THERE", subjects=["there.>"])
    await stream.create_key_value(bucket="cfg")


async def streams(client):
    """Every message of one stream reaches the other with its header, and is acknowledged."""
    stream = client.jetstream()
    numbers = [str(number) for number in range(MESSAGES)]
    for number in numbers:
        await stream.publish("in.x", number.encode(), headers={"site": "7", "Nats-Msg-Id": number})
    reader = await stream.pull_subscribe("out.>", durable="reader", stream="OUT")
    arrived = []
    while len(arrived) < MESSAGES:
        for message in await reader.fetch(50, timeout=TIMEOUT):
            assert (message.subject, message.headers["site"]) == ("out.in.x", "7"), message
            arrived.append(message.data.decode())
            await message.ack_sync()
    assert sorted(arrived) == sorted(numbers), "each once"
    while (info := await stream.consumer_info("IN", "weida")).num_ack_pending or info.num_pending:
        await asyncio.sleep(0.02)


async def subjects(client):
    """Core messages arrive in order, with their header."""
    reader = await client.subscribe("there.>")
    while True:
        await client.publish("tele.a", b"warm-up")
        try:
            await reader.next_msg(timeout=0.1)
            break
        except nats.errors.TimeoutError:
            pass
    for number in range(MESSAGES):
        await client.publish("tele.a", str(number).encode(), headers={"site": "7"})
    expected = 0
    while expected < MESSAGES:
        message = await reader.next_msg(timeout=TIMEOUT)
        if message.data == b"warm-up":
            continue
        actual = (message.subject, message.data, message.headers["site"])
        assert actual == ("there.tele.a", str(expected).encode(), "7"), (expected, actual)
        expected += 1


async def requests(client):
    """A weida peer echoes each request."""
    payloads = [str(number).encode() for number in range(100)]
    pending = (client.request("ask", payload, timeout=TIMEOUT) for payload in payloads)
    assert [reply.data for reply in await asyncio.gather(*pending)] == payloads


async def bucket(client):
    """A message is stored as the value of a key."""
    values = await client.jetstream().key_value("cfg")
    while True:
        await client.publish("set.lamp.7", b"on")
        await asyncio.sleep(0.02)
        try:
            assert (await values.get("lamp.7")).value == b"on"
            return
        except NotFoundError:
            pass


async def answers(client):
    """Reports that it has subscribed, and replies to one request of a weida peer."""
    replied = asyncio.Event()

    async def reply(message):
        await message.respond(b"re " + message.data)
        replied.set()

    await client.subscribe("price.get", cb=reply)
    await client.flush()
    print("answering", flush=True)
    await replied.wait()
    await client.flush()


async def main(job, url):
    client = await nats.connect(url)
    if job == "prepare":
        await prepare(client)
    else:
        for step in (streams, subjects, requests, bucket, answers):
            await asyncio.wait_for(step(client), TIMEOUT)
            print(step.__name__, flush=True)
    await client.close()


asyncio.run(main(*sys.argv[1:]))
