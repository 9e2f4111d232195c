"""Runs the chart in Kubernetes. The second tier runs `Quick`, and the long tier all classes."""

import json
import os
import re
import socket
import unittest
from contextlib import contextmanager
from pathlib import Path

import images
import sandbox
from node import POD_NETWORK, get, load, start_node
from sandbox import GATEWAY, HOST, OUTSIDE, REPOSITORY, TIMEOUT, attempt, report, run, start, wait_until, write
from traffic import Devices, answers_quic

NAME = "plant-weida-gateway"
WAIT = f"--wait --timeout {TIMEOUT}s"
# The longest gap in a cluster's service, in seconds.
MAX_GAP = 5

CONFIG = f"""
admin.token_file = "/run/secrets/gateway/admin_token"

[[listener]]
name = "devices"
protocol = "mqtt"
bind = "0.0.0.0:1883"
auth = ["anonymous"]

[[listener]]
name = "weida"
protocol = "weida"
bind = "0.0.0.0:7443"

[[broker]]
name = "plant"
url = "mqtt://{HOST}:1884"
username = "gateway"
password_env = "PASSWORD"
allow_plaintext_password = true

[[route]]
name = "readings"
from = {{ listener = "devices", topic = "readings/#" }}
to = {{ broker = "plant" }}

[[route]]
name = "events"
from = {{ listener = "devices", topic = "events/#" }}
to = {{ weida = "/events", pattern = "publish" }}

[[acl]]
principals = ["anonymous"]
listener = "devices"
publish = ["#"]
subscribe = ["#"]

[[acl]]
principals = ["peer:*"]
listener = "weida"
subscribe = ["/events"]
"""


def setUpModule():
    start_node()
    load(images.gateway("weida-gateway:test"))
    write("admin_token", os.urandom(16).hex())
    run(f"""set -e
        {GATEWAY} identity init --key-file identity.key
        kubectl create secret generic plant-gateway --from-file identity.key --from-file admin_token
        kubectl create secret generic login --from-literal PASSWORD=correct
        mosquitto_passwd -c -b passwords gateway correct""")
    write("mosquitto.conf", "user root\nlistener 1884\npassword_file passwords\nmax_queued_messages 100000\n")
    start("mosquitto -c mosquitto.conf")
    reader = "mosquitto_sub -p 1884 -u gateway -P correct -i reader -c -q 1 -t readings/#"
    wait_until("the reader has subscribed", lambda: attempt(f"{reader} -E").returncode == 0)
    start(reader)


def procedure(page, words):
    """Returns the one code block of a page of the book that contains `words`."""
    text = (REPOSITORY / "docs/operations" / page).read_text()
    [block] = [block for block in re.findall(r"(?s)```(?:ba)?sh\n(.*?)```", text) if words in block]
    return block


@contextmanager
def unreachable(port):
    """Cuts the pods off from a port of the host."""
    rule = f"INPUT -s {POD_NETWORK} -p tcp --dport {port} -j REJECT --reject-with tcp-reset"
    run(f"iptables -I {rule}")
    try:
        yield
    finally:
        run(f"iptables -D {rule}")


def gateways(selector=""):
    return get(f"pods -l app.kubernetes.io/name=weida-gateway{selector}")["items"]


def containers():
    return {pod["status"]["containerStatuses"][0]["containerID"] for pod in gateways()}


def address_of(service):
    return get(f"service {service}")["spec"]["clusterIP"]


def kill(pod):
    """Sends SIGKILL to a gateway, and waits until its successor is ready."""
    def status():
        return get(f"pod {pod}")["status"]["containerStatuses"][0]

    killed = status()["containerID"]
    run(f"ctr -n k8s.io tasks kill --signal KILL {killed.removeprefix('containerd://')}")
    wait_until(f"{pod} is back", lambda: (now := status())["ready"] and now["containerID"] != killed)


def delete(pod):
    run(f"kubectl delete pod {pod} --force --grace-period=0")
    wait_until(f"{pod} is back", lambda: attempt(f"kubectl wait --for=condition=Ready pod/{pod}").returncode == 0)


class Release(unittest.TestCase):
    config = CONFIG
    values = ""

    def run(self, result):
        super().run(result)
        if not result.wasSuccessful():
            print(attempt("""kubectl get pods --show-labels; kubectl events --types=Warning | tail
                kubectl logs --prefix --tail 25 -l app.kubernetes.io/name=weida-gateway""").stdout)

    def upgrade(self, options=WAIT, config=None):
        """Returns the command that installs or upgrades the release."""
        write("gateway.toml", config or self.config)
        values = f"image.tag=test,secret=plant-gateway,envFrom[0].secretRef.name=login,{self.values}"
        return f"helm upgrade --install plant docker/helm --set-file config=gateway.toml --set '{values}' {options}"

    def uninstall(self):
        run("helm uninstall plant --ignore-not-found && kubectl delete jobs,pods,pvc --all --now")

    def install(self):
        self.uninstall()
        run(self.upgrade())
        self.devices = Devices(address_of(NAME))
        self.addCleanup(self.devices.stop)
        self.devices.wait_for_service()

    def update(self):
        before = containers()
        self.config += "# edited\n"
        run(self.upgrade())
        self.assertFalse(before & containers())

    def assert_refused(self, command, reason):
        def state():
            return containers(), get(f"configmap {NAME}"), get(f"statefulset {NAME}")["spec"]

        before = state()
        result = attempt(command)
        self.assertNotEqual(result.returncode, 0)
        self.assertIn(reason, result.stderr + attempt(f"kubectl logs job/{NAME}-check 2>&1").stdout)
        self.assertEqual(state(), before)

    def assert_nothing_is_lost(self):
        self.devices.stop()
        expected = self.devices.acknowledged
        wait_until("all messages arrive", lambda: expected <= set(Path("mosquitto_sub.log").read_text().split()))
        report(f"Helm, {type(self).__name__}", f"all {len(expected)} acknowledged messages arrived")

    def serving_pod(self):
        return f"{NAME}-0"

    def measure(self, event, action):
        gap = self.devices.gap_during(action)
        report(f"Helm, {type(self).__name__}: {event}", f"gap of {gap:.1f} s at load {os.getloadavg()[0]:.1f}")
        return gap

    def survive_faults(self):
        """Returns the longest gap at an update or a kill."""
        gaps = [
            self.measure("update", self.update),
            self.measure("SIGKILL", lambda: kill(self.serving_pod())),
            self.measure("deleted pod", lambda: delete(self.serving_pod())),
        ]
        revision = json.loads(run("helm status plant -o json"))["version"]
        self.assert_refused(self.upgrade(config=self.config.replace("bind", "bnd")), "bnd")

        # No check can tell that a pod will not have this address.
        run(self.upgrade("", self.config.replace("0.0.0.0:1883", "192.0.2.1:1883")))
        wait_until("a gateway fails", lambda: "failed to start" in json.dumps(gateways()))
        run(f"helm rollback plant {revision} {WAIT}")
        self.devices.wait_for_service()

        run(self.upgrade("--no-hooks --set image.tag=mistyped,image.pullPolicy=Never"))
        wait_until("an image is missing", lambda: "ErrImageNeverPull" in json.dumps(gateways()))
        run(f"helm rollback plant {WAIT}")
        self.devices.wait_for_service()
        return max(gaps)

    def move_to_new_volumes(self, restore):
        self.devices.stop()
        run(procedure("kubernetes.md", "store backup"))
        self.uninstall()
        run(self.upgrade(f"{WAIT} --set maintenance=true,storage.size=20Gi"))
        truncated = attempt(f"head -c -1 plant.backup | kubectl exec -i {NAME}-0 -- /weida-gateway {restore}")
        self.assertIn("truncated", truncated.stderr)
        result = attempt(procedure("kubernetes.md", "store restore").replace("store restore -", restore))
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertNotIn("the gateway's key", result.stderr)


class Quick(Release):
    def test_release_starts_without_a_warning_and_keeps_its_spool_in_an_upgrade(self):
        self.install()
        # That code is for a build that is not optimized.
        self.assertNotIn("WARN", run(f"kubectl logs {NAME}-0 | grep -v LIF015"))
        with unreachable(1884):
            self.measure("update", self.update)
        self.assert_nothing_is_lost()


class Single(Release):
    config = 'identity.key_file = "/run/secrets/gateway/identity.key"' + CONFIG
    values = "service.type=NodePort,podSecurityContext.runAsUser=1000450001,podSecurityContext.fsGroup=1000450001"

    def test_spool_survives_faults_a_larger_volume_and_a_restore(self):
        with unreachable(1884):
            self.install()
            self.assertNotIn("serviceAccountToken", json.dumps(gateways()))
            self.check_public_service()
            self.assert_refused(self.upgrade("--set envFrom[0].prefix=OTHER_"), "PASSWORD")
            run("kubectl create secret generic keyless --from-file admin_token")
            self.assert_refused(self.upgrade("--set secret=keyless"), "identity.key")
            self.survive_faults()
            self.enlarge_volume()
            run(f"helm upgrade plant docker/helm --reuse-values {WAIT} --set maintenance=true")
            self.move_to_new_volumes("store restore -")
        self.assert_nothing_is_lost()

    def check_public_service(self):
        ports = {port["port"]: port["nodePort"] for port in get(f"service {NAME}")["spec"]["ports"]}
        self.assertEqual(set(ports), {1883, 7443})
        client = start(f"ip netns exec outside mosquitto_sub -h {HOST} -p {ports[1883]} -t none")
        sessions = f"kubectl exec {NAME}-0 -- /weida-gateway sessions"
        wait_until("the gateway sees the client's address", lambda: OUTSIDE in run(sessions))
        client.kill()
        run(f"curl --fail http://{address_of(NAME + '-admin')}:7480/metrics")

    def enlarge_volume(self):
        self.assert_refused(self.upgrade("--set storage.size=10Gi"), "cannot change")
        before = containers()
        run(procedure("kubernetes.md", "patch pvc"))
        self.assertEqual(containers(), before)
        self.assertIn("10Gi", json.dumps(get(f"statefulset {NAME}")["spec"]))


class Cluster(Release):
    # The pods compete with the control plane, which has machines of its own elsewhere.
    values = "cluster.enabled=true,resources.requests.cpu=400m,cluster.nats.resources.requests.cpu=200m"

    def test_service_follows_the_active_gateway_and_nothing_is_lost(self):
        load(images.nats())
        # One socket, because the node remembers the pod for each flow.
        self.udp = socket.socket(type=socket.SOCK_DGRAM)
        with unreachable(1884):
            self.install()
            self.check_permissions()
            gap = self.survive_faults()
            self.survive_without_api_server()
            self.move_to_new_volumes("cluster import - --replace")
        self.assert_nothing_is_lost()
        self.assertLessEqual(gap, MAX_GAP)

    def serving_pod(self):
        [pod] = gateways(",weida-gateway/role=active")
        for gateway in gateways():
            ready = attempt(f"curl --fail http://{gateway['status']['podIP']}:7480/readyz")
            self.assertEqual(ready.returncode == 0, gateway["metadata"]["uid"] == pod["metadata"]["uid"])
        wait_until("UDP reaches the active gateway", lambda: answers_quic(self.udp, self.devices.address))
        return pod["metadata"]["name"]

    def check_permissions(self):
        allowed = [f"get pod/{NAME}-0", f"patch pod/{NAME}-1"]
        for request in allowed + ["list pods", f"delete pod/{NAME}-0", f"patch pod/{NAME}-nats-0", "get secrets"]:
            result = attempt(f"kubectl auth can-i {request} --as system:serviceaccount:default:{NAME}")
            self.assertEqual(result.returncode == 0, request in allowed, request)

    def survive_without_api_server(self):
        before = containers()
        active = self.serving_pod()
        status = f"curl --fail --oauth2-bearer $(<admin_token) http://{address_of(NAME + '-admin')}:7480/api/v1/status"

        def has_alarm():
            return any(alarm["code"] == "role_label_failing" for alarm in json.loads(run(status))["alarms"])

        with unreachable(6443):
            wait_until("the alarm is raised", has_alarm)
            self.devices.wait_for_service()
        wait_until("the alarm ends", lambda: not has_alarm())
        run(f"kubectl label pod {active} weida-gateway/role-")
        wait_until("the label is back", lambda: gateways(",weida-gateway/role=active"))
        self.assertEqual(containers(), before)


class Fleet(Release):
    values = "fleet.enabled=true,fleet.keysInSecret=true,secret=fleet"

    def test_spools_survive_faults_and_scaling_down(self):
        load(images.haproxy())
        for number in range(3):
            run(f"{GATEWAY} identity init --key-file keys/{NAME}-{number}.key")
        run("kubectl create secret generic fleet --from-file keys --from-file admin_token")
        scale_down = procedure("scaling.md", "delete pvc")
        with unreachable(1884):
            self.install()
            self.assertNotIn("serviceAccountToken", json.dumps(gateways()))
            self.survive_faults()
            self.devices.stop()
            self.assert_refused(scale_down.replace("retire", "retire --timeout 2s"), "work left")
            self.assertNotIn("deletionTimestamp", get(f"pvc data-{NAME}-2")["metadata"])
        run(scale_down)
        self.assertEqual(len(get("pvc")["items"]), 2)
        self.assert_nothing_is_lost()


if __name__ == "__main__":
    sandbox.main()
