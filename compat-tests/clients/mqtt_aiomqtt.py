"""Scriptable aiomqtt clients for tests/second_tier/clients/script.rs.

Reads one JSON command per line and writes one JSON result per line.
"""

import asyncio
import json
import sys

import aiomqtt
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

TIMEOUT = 15  # seconds per command


class Client:
    async def connect(self, command):
        v5 = command["version"] == 5
        options = {"clean_session": command["clean"]}
        if v5:
            properties = Properties(PacketTypes.CONNECT)
            properties.SessionExpiryInterval = command["expiry"]
            options = {"clean_start": command["clean"], "properties": properties}
        if command["websocket"]:
            options |= {"transport": "websockets", "websocket_path": "/mqtt"}
        if command["socket"]:
            options["transport"] = "unix"
        if command["ca"]:
            options["tls_params"] = aiomqtt.TLSParameters(ca_certs=command["ca"])
        self.client = aiomqtt.Client(
            command["socket"] or "localhost",
            port=command["port"] or 1,  # required even for a Unix socket
            identifier=command["as"],
            protocol=aiomqtt.ProtocolVersion.V5 if v5 else aiomqtt.ProtocolVersion.V311,
            timeout=TIMEOUT,
            **options,
        )
        await self.client.__aenter__()
        return {}

    async def subscribe(self, command):
        codes = await self.client.subscribe(command["filter"], qos=command["qos"])
        return {"granted": getattr(codes[0], "value", codes[0])}

    async def publish(self, command):
        await self.client.publish(command["topic"], command["payload"].encode(), qos=command["qos"], retain=command["retain"])
        return {}

    async def receive(self, _command):
        message = await anext(aiter(self.client.messages))
        return {
            "topic": message.topic.value,
            "payload": message.payload.decode(),
            "qos": message.qos,
            "retain": bool(message.retain),
        }

    async def disconnect(self, _command):
        await self.client.__aexit__(None, None, None)
        return {}


async def main():
    clients = {}
    loop = asyncio.get_running_loop()
    while line := await loop.run_in_executor(None, sys.stdin.readline):
        command = json.loads(line)
        try:
            if command["do"] == "connect":
                clients[command["as"]] = Client()
            result = await asyncio.wait_for(getattr(clients[command["as"]], command["do"])(command), TIMEOUT)
        except Exception as error:  # report every failure to the test
            result = {"error": f"{type(error).__name__}: {error}"}
        print(json.dumps(result), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
