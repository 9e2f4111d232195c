"""Starts each Compose file in Docker Engine with `up --wait`, and sends a message through it."""

import json
import os
import unittest
from pathlib import Path

import images
import sandbox
from sandbox import TIMEOUT, attempt, report, run, start, wait_until, write


def setUpModule():
    os.environ["DOCKER_HOST"] = "unix:///run/docker.sock"
    # Docker would write to the machine's /opt and /etc/docker.
    run("mount -t tmpfs none /opt")
    write("dockerd.json", json.dumps({"deprecated-key-path": f"{Path.cwd()}/docker.key"}))
    start(f"dockerd --data-root {Path.cwd()}/engine --config-file dockerd.json --oom-score-adjust=0")
    wait_until("Docker runs", lambda: attempt("docker info").returncode == 0)
    peers = [images.nats(), images.nats_box(), images.haproxy(), images.mosquitto(), images.rabbitmq()]
    for archive in [images.gateway("weida-gateway:local"), *peers]:
        run(f"docker load -i {archive} && rm {archive}")


def retry(command):
    wait_until(f"`{command}` succeeds", lambda: attempt(command).returncode == 0)


class Compose(unittest.TestCase):
    def up(self, file, gateways, options=""):
        compose = f"docker-compose -f docker/{file} {options}"
        self.addCleanup(run, f"{compose} logs --tail 5 > compose.log; {compose} down --volumes --timeout 0")
        run(f"{compose} up --no-build --wait --wait-timeout {TIMEOUT}")
        self.assertEqual(len(run("docker ps --quiet --filter health=healthy").split()), gateways)
        report(f"`up --wait` of {file}", f"{gateways} healthy gateways")
        return compose

    def test_every_file_is_covered(self):
        files = {file.name for file in Path("docker").glob("compose*.yaml")}
        self.assertEqual(files, {"compose.yaml", "compose.cluster.yaml", "compose.fleet.yaml"})

    def test_demo_delivers_over_every_protocol(self):
        compose = self.up("compose.yaml", 2, "--profile demo")
        for protocol in ["mqtt", "amqp", "nats", "zeromq"]:
            retry(f"{compose} logs demo-reader | grep over-{protocol}")

    def test_cluster_keeps_a_session_in_a_restart(self):
        compose = self.up("compose.cluster.yaml", 2)
        device = "mosquitto_sub -i pump-7 -c -q 1 -t commands/7 -W 5"
        retry(f"{device} -E")
        retry("curl --fail -d start http://127.0.0.1:8080/commands/7")
        run(f"{compose} restart gateway-1 gateway-2")
        retry(f"{device} -C 1 | grep start")

    def test_fleet_stores_a_reading(self):
        self.up("compose.fleet.yaml", 3)
        retry("mosquitto_pub -i pump-7 -q 1 -t readings/pump-7 -m first-reading")
        retry("grep -r first-reading engine/volumes/weida-fleet_nats-data")


if __name__ == "__main__":
    sandbox.main()
