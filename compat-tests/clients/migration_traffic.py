"""Sends the same traffic to a site's broker and its two remote brokers, and prints what happened.

Usage: migration_traffic.py CA_FILE TCP_PORT WEBSOCKET_PORT TLS_PORT CLOUD_PORT PLANT_PORT

The site's configuration is in tests/second_tier/scenario/migration.rs.
"""

import sys
import time

import paho.mqtt.client as mqtt

CA_FILE = sys.argv[1]
TCP, WEBSOCKET, TLS, CLOUD, PLANT = map(int, sys.argv[2:])
PASSWORD = "a secret"
events = []


def wait_for(condition, action=lambda: None):
    deadline = time.monotonic() + 20
    while not condition():
        if time.monotonic() > deadline:
            sys.exit("timed out after:\n" + "\n".join(sorted(events)))
        action()
        time.sleep(0.05)


def connect(name, port, user=None, password=PASSWORD, filters=(), version=mqtt.MQTTv311):
    transport = "websockets" if port == WEBSOCKET else "tcp"
    client = mqtt.Client(
        mqtt.CallbackAPIVersion.VERSION2, name, protocol=version, transport=transport,
        reconnect_on_failure=False)
    codes, subscribed, client.probes = [], [], set()

    def on_message(_client, _data, message):
        if message.payload == b"probe":
            client.probes.add(message.topic)
        else:
            retained = " retained" * message.retain
            events.append(f"{name} got {message.topic} {message.payload.decode()}{retained}")

    client.on_message = on_message
    client.on_connect = lambda _client, _data, _flags, code, _properties: codes.append(code)
    client.on_subscribe = lambda *_: subscribed.append(True)
    if user:
        client.username_pw_set(user, password)
    if port == TLS:
        client.tls_set(CA_FILE)
    client.connect("localhost", port)
    client.loop_start()
    wait_for(lambda: codes)
    if codes[0].is_failure:
        events.append(f"{name} refused")
    elif filters:
        client.subscribe([(topic, 1) for topic in filters])
        wait_for(lambda: subscribed)
    return client


def publish(client, payload, *topics, retain=False):
    for topic in topics:
        client.publish(topic, payload, 1, retain).wait_for_publish(30)


admin = connect("admin", TCP, "admin", filters=["#"])
cloud = connect("cloud", CLOUD, filters=["#"])
plant = connect("plant", PLANT, filters=["#"])


def probe():
    publish(admin, "probe", "sensors/probe/temp", "sync/up")
    publish(cloud, "probe", "site7/cmd/probe", "sync/down")
    publish(plant, "probe", "sensors/line/temp")


# The bridges connect in the background.
wait_for(lambda: {"cmd/probe", "sync/down", "sensors/line/temp"} <= admin.probes
         and {"site7/sensors/probe/temp", "sync/up", "site7/sensors/line/temp"} <= cloud.probes,
         probe)

connect("wrong-password", TCP, "admin", "another")
connect("commented-out", TCP, "#retired")
guest = connect("guest", TCP, filters=["#"])
viewer = connect("viewer", WEBSOCKET, "viewer", filters=["#"], version=mqtt.MQTTv5)
press = connect("press-id", TLS, "press", filters=["cmd/+", "inbox/#"])

publish(guest, "guest", "public/hello", "sensors/guest/temp", "cmd/press")
publish(viewer, "viewer", "public/hello", "sensors/press/temp")
publish(press, "press", "sensors/press/temp", "sensors/press/config", "sensors/other/temp")
publish(admin, "admin", "sensors/secret/key", "inbox/press-id", "inbox/other", "$SYS/forged")
publish(admin, "kept", "sync/state", retain=True)
publish(cloud, "cloud", "site7/cmd/press", "site7/cmd/other", "site8/cmd/press", "sync/note")
publish(plant, "plant", "sensors/line/temp", "other/topic")

# Each of these is the last message on its path.
wait_for(lambda: {
    "admin got sensors/line/temp plant", "admin got sync/note cloud", "admin got cmd/other cloud",
    "cloud got site7/sensors/line/temp plant", "cloud got site7/sensors/press/temp press",
    "cloud got sync/state kept", "viewer got sensors/line/temp plant",
    "press-id got cmd/press cloud", "guest got public/hello guest", "plant got other/topic plant",
} <= set(events))
connect("late", CLOUD, filters=["sync/#"])
wait_for(lambda: "late got sync/state kept retained" in events)
# An echo or a duplicate would arrive now.
time.sleep(0.5)
print("\n".join(sorted(events)))
