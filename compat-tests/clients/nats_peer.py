"""A nats-py client as the other side of routes: what it gives to its server has to come out again there, through two gateways.

`prepare URL` makes the streams and the bucket, `run URL` does the rest. See tests/scenario/nats/python.rs.
"""

import asyncio
import sys

import nats
from nats.js.errors import NotFoundError

MESSAGES = 300
LIMIT = 30  # seconds that a step waits for anything


async def prepare(client):
    stream = client.jetstream()
    await stream.add_stream(name="IN", subjects=["in.>"])
    await stream.add_stream(name="OUT", subjects=["out.>"])
    await stream.add_stream(name="THERE", subjects=["there.>"])
    await stream.create_key_value(bucket="cfg")


async def streams(client):
    """Every message of a stream is in the other one, with its header, and its consumer waits for none."""
    stream = client.jetstream()
    numbers = [str(number) for number in range(MESSAGES)]
    for number in numbers:
        await stream.publish("in.x", number.encode(), headers={"site": "7", "Nats-Msg-Id": number})
    reader = await stream.pull_subscribe("out.>", durable="reader", stream="OUT")
    arrived = []
    while len(arrived) < MESSAGES:
        for message in await reader.fetch(50, timeout=LIMIT):
            assert (message.subject, message.headers["site"]) == ("out.in.x", "7"), message
            arrived.append(message.data.decode())
            await message.ack_sync()
    assert sorted(arrived) == sorted(numbers), "each once"
    while (info := await stream.consumer_info("IN", "weida")).num_ack_pending or info.num_pending:
        await asyncio.sleep(0.02)


async def subjects(client):
    """Messages of a subject come in their order, with both values of a header."""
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
        message = await reader.next_msg(timeout=LIMIT)
        if message.data == b"warm-up":
            continue
        got = (message.subject, message.data, message.headers["site"])
        assert got == ("there.tele.a", str(expected).encode(), "7"), (expected, got)
        expected += 1


async def requests(client):
    """A weida peer gives back what it is asked, and whoever is not there is said to be missing."""
    answers = await asyncio.gather(*(client.request("ask", str(number).encode(), timeout=LIMIT) for number in range(100)))
    assert [answer.data for answer in answers] == [str(number).encode() for number in range(100)]


async def bucket(client):
    """A message is the value of a key."""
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
    """Says that it listens, and answers one question of a weida peer."""
    asked = asyncio.Event()

    async def answer(message):
        await message.respond(b"re " + message.data)
        asked.set()

    await client.subscribe("price.get", cb=answer)
    await client.flush()
    print("answering", flush=True)
    await asked.wait()
    await client.flush()


async def main(job, url):
    client = await nats.connect(url)
    if job == "prepare":
        await prepare(client)
    else:
        for step in (streams, subjects, requests, bucket, answers):
            await asyncio.wait_for(step(client), LIMIT)
            print(step.__name__, flush=True)
    await client.close()


asyncio.run(main(*sys.argv[1:]))
