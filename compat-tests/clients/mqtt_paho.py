"""Scriptable Paho clients for tests/second_tier/clients/script.rs.

Reads one JSON command per line and writes one JSON result per line.
"""

import json
import queue
import sys

import paho.mqtt.client as mqtt
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

TIMEOUT = 15  # seconds per command


class Client:
    def __init__(self, command):
        v5 = command["version"] == 5
        clean = {} if v5 else {"clean_session": command["clean"]}
        self.client = mqtt.Client(
            mqtt.CallbackAPIVersion.VERSION2,
            client_id=command["as"],
            protocol=mqtt.MQTTv5 if v5 else mqtt.MQTTv311,
            transport="websockets" if command["websocket"] else "unix" if command["socket"] else "tcp",
            reconnect_on_failure=False,
            **clean,
        )
        self.connected, self.granted, self.messages = queue.Queue(), queue.Queue(), queue.Queue()
        self.client.on_connect = lambda _c, _d, flags, reason, _p: self.connected.put((reason, flags.session_present))
        self.client.on_subscribe = lambda _c, _d, _mid, codes, _p: self.granted.put(codes)
        self.client.on_message = lambda _c, _d, message: self.messages.put(message)
        if command["websocket"]:
            self.client.ws_set_options(path="/mqtt")
        if command["ca"]:
            self.client.tls_set(ca_certs=command["ca"])
        options = {}
        if v5:
            properties = Properties(PacketTypes.CONNECT)
            properties.SessionExpiryInterval = command["expiry"]
            options = {"clean_start": command["clean"], "properties": properties}
        # Paho requires a port even for a Unix socket.
        self.client.connect(command["socket"] or "localhost", command["port"] or 1, keepalive=30, **options)
        self.client.loop_start()
        reason, self.present = self.connected.get(timeout=TIMEOUT)
        if reason.is_failure:
            raise ConnectionError(str(reason))

    def subscribe(self, command):
        self.client.subscribe(command["filter"], qos=command["qos"])
        return {"granted": self.granted.get(timeout=TIMEOUT)[0].value}

    def publish(self, command):
        info = self.client.publish(command["topic"], command["payload"].encode(), qos=command["qos"], retain=command["retain"])
        info.wait_for_publish(TIMEOUT)
        if not info.is_published():
            raise TimeoutError("never acknowledged")
        return {}

    def receive(self, _command):
        message = self.messages.get(timeout=TIMEOUT)
        return {"topic": message.topic, "payload": message.payload.decode(), "qos": message.qos, "retain": message.retain}

    def disconnect(self, _command):
        self.client.disconnect()
        self.client.loop_stop()
        return {}


def main():
    clients = {}
    for line in sys.stdin:
        command = json.loads(line)
        try:
            if command["do"] == "connect":
                clients[command["as"]] = Client(command)
                result = {"present": clients[command["as"]].present}
            else:
                result = getattr(clients[command["as"]], command["do"])(command)
        except Exception as error:  # report every failure to the test
            result = {"error": f"{type(error).__name__}: {error}"}
        print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main()
