"""Publishes the numbers 0..COUNT-1 with QoS 1, reconnecting and retrying across broker restarts.

publish_through.py PORT TOPIC COUNT WINDOW CLIENT_ID

Prints each number when it is acknowledged. Exits with status 0 once all are acknowledged.
"""

import sys
import threading
import time

import paho.mqtt.client as mqtt


def main() -> int:
    port, topic, count, window, client_id = int(sys.argv[1]), sys.argv[2], int(sys.argv[3]), int(sys.argv[4]), sys.argv[5]
    remaining = list(range(count))
    deadline = time.monotonic() + 100
    while remaining and time.monotonic() < deadline:
        remaining = session(port, topic, remaining, window, client_id, deadline)
        if remaining:
            time.sleep(0.05)
    if remaining:
        print(f"{len(remaining)} never acknowledged", file=sys.stderr, flush=True)
        return 5
    return 0


def session(port, topic, remaining, window, client_id, deadline):
    """Publishes the remaining numbers on one connection and returns the unacknowledged ones."""
    done = threading.Condition()
    in_flight, early, acked = {}, {}, set()
    state = {"connected": False, "closed": False}
    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, client_id=client_id, protocol=mqtt.MQTTv5, reconnect_on_failure=False)
    client.max_inflight_messages_set(window)

    def settle(number, failed):
        if not failed:
            acked.add(number)
            print(number, flush=True)

    def on_connect(_client, _data, _flags, reason, _properties):
        with done:
            state["connected"] = not reason.is_failure
            state["closed"] = reason.is_failure
            done.notify_all()

    def on_disconnect(*_):
        with done:
            state["closed"] = True
            done.notify_all()

    def on_publish(_client, _data, mid, reason, _properties):
        with done:
            if mid in in_flight:
                settle(in_flight.pop(mid), reason.is_failure)
            else:
                early[mid] = reason.is_failure
            done.notify_all()

    client.on_connect, client.on_disconnect, client.on_publish = on_connect, on_disconnect, on_publish
    try:
        client.connect("127.0.0.1", port, keepalive=10)
    except OSError:
        return remaining
    client.loop_start()
    try:
        with done:
            done.wait_for(lambda: state["connected"] or state["closed"], 5)
        for number in remaining:
            with done:
                done.wait_for(lambda: len(in_flight) < window or state["closed"], 20)
                if state["closed"] or len(in_flight) >= window or time.monotonic() > deadline:
                    break
            # Publish outside our lock: Paho runs callbacks under a lock that publish() also takes.
            mid = client.publish(topic, str(number).encode(), qos=1).mid
            with done:
                if mid in early:
                    settle(number, early.pop(mid))
                else:
                    in_flight[mid] = number
        with done:
            done.wait_for(lambda: not in_flight or state["closed"], 20)
    finally:
        client.disconnect()
        client.loop_stop()
    return [number for number in remaining if number not in acked]


if __name__ == "__main__":
    sys.exit(main())
