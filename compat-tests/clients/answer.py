"""An MQTT 5 responder that replies to each request with its payload in upper case.

Usage: answer.py PORT FILTER

Prints "ready" once subscribed, then the topic of each request.
"""

import sys

import paho.mqtt.client as mqtt
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties


def main() -> int:
    port, topic_filter = int(sys.argv[1]), sys.argv[2]
    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, protocol=mqtt.MQTTv5)

    def on_connect(client, _data, _flags, reason, _properties):
        if reason.is_failure:
            print(f"refused {reason}", file=sys.stderr, flush=True)
            sys.exit(3)
        client.subscribe(topic_filter, qos=1)

    def on_subscribe(_client, _data, _mid, reasons, _properties):
        print("refused" if reasons[0].is_failure else "ready", flush=True)

    def on_message(client, _data, message):
        print(message.topic, flush=True)
        properties = Properties(PacketTypes.PUBLISH)
        properties.CorrelationData = message.properties.CorrelationData
        topic = message.properties.ResponseTopic
        client.publish(topic, message.payload.upper(), qos=1, properties=properties)

    client.on_connect = on_connect
    client.on_subscribe = on_subscribe
    client.on_message = on_message
    client.connect("127.0.0.1", port, keepalive=30)
    client.loop_forever()
    return 0


if __name__ == "__main__":
    sys.exit(main())
