"""Follows docs/operations/deploying.md from top to bottom, under a real systemd."""

import json
import re
import subprocess
import tempfile
import unittest

import machine
from sandbox import GATEWAY, REPOSITORY, TIMEOUT, report, run, write

GUIDE = (REPOSITORY / "docs/operations/deploying.md").read_text()
FILE = "/etc/weida-gateway/gateway.toml"

# The machine may have no sudo, and Let's Encrypt is out of reach.
PROGRAMS = {
    "sudo": """user=root
        if [ "$1" = -u ]; then user="$2"; shift 2; fi
        SUDO_UID=1000 exec setpriv --reuid "$user" --regid "$user" --init-groups "$@"
        """,
    "certbot": """for hook; do :; done
        export RENEWED_LINEAGE=/etc/letsencrypt/live/mqtt.example.com
        umask 077
        mkdir -p "$RENEWED_LINEAGE"
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90 -subj /CN=mqtt.example.com \\
            -keyout "$RENEWED_LINEAGE/privkey.pem" -out "$RENEWED_LINEAGE/fullchain.pem"
        exec "$hook"
        """,
}

OWN_FILE = """[[broker]]
name = "plant"
url = "mqtt://localhost"
username = "gateway"
password_file = "rabbitmq.password"
"""


def blocks(title, language="sh"):
    """Returns the code blocks of a section of the guide."""
    section = GUIDE.split(f"\n## {title}\n")[1].split("\n## ")[0]
    return re.findall(f"```{language}\n(.*?)```", section, re.DOTALL)


def device(program, login):
    """Returns the command of an MQTT client at port 443. `login` is a line of `passwd generate`."""
    name, password = login.strip().split(":", 1)
    authority = "/etc/letsencrypt/live/mqtt.example.com/fullchain.pem"
    return f"{program} -h mqtt.example.com -p 443 --cafile {authority} -u {name} -P '{password}' -q 1"


class Service(unittest.TestCase):
    def setUp(self):
        shared = self.enterContext(tempfile.TemporaryDirectory(prefix="weida."))
        run(f"chmod 755 {shared} && XZ_LEVEL=0 {REPOSITORY}/gateway/package/deb {GATEWAY} {shared}")
        self.shared = shared
        self.machine = self.enterContext(machine.boot(shared))
        for name, script in PROGRAMS.items():
            self.machine.run(f"install /dev/stdin /usr/local/bin/{name}", f"#!/bin/sh -e\n{script}")
        self.machine.run("echo 'APT::Get::Assume-Yes true;' > /etc/apt/apt.conf.d/assume-yes")
        self.machine.run("systemd-run --unit broker mosquitto")
        self.machine.wait_for("mosquitto_pub -t ready -n")

    def follow(self, title):
        return self.machine.run("".join(blocks(title)))

    def status(self):
        return json.loads(self.machine.run("weida-gateway status --json"))["detail"]["status"]

    def process(self):
        return int(self.machine.run("systemctl show --property MainPID --value weida-gateway"))

    def assert_fails(self, script):
        result = self.machine.attempt(script)
        self.assertNotEqual(result.returncode, 0, script)
        return result.stderr

    def test_guide(self):
        printed = self.follow("Install the package")
        key = self.status()["fingerprint"]
        self.assertIn(f"weida://{key}@", printed)
        self.assertIn("sudo systemctl start weida-gateway", printed)
        self.machine.run("systemctl is-enabled weida-gateway")
        self.check_access()

        write(f"{self.shared}/gateway.toml", OWN_FILE)
        write(f"{self.shared}/rabbitmq.password", "s3cret")
        self.follow("Use your own files")
        self.machine.run("rm gateway.toml")
        self.check_devices()
        self.check_mistakes()

        self.follow("Back up and restore")
        # Root leaves its own files in the data folder.
        self.machine.run("systemctl stop weida-gateway; rm -r /var/lib/weida-gateway/store")
        self.machine.run("weida-gateway store restore /var/backups/weida-monday")
        self.assertEqual(self.machine.run("find /var/lib/weida-gateway -user root"), "")
        self.machine.run("chown root /var/lib/weida-gateway/identity.key; systemctl start weida-gateway")

        before = self.process()
        self.machine.run("dpkg --install *.deb")
        self.assertNotIn(self.process(), [0, before])
        self.assertEqual(self.status()["fingerprint"], key)
        self.follow("Upgrade or remove")
        self.assertEqual(self.process(), 0)
        self.machine.run("dpkg --purge weida-gateway; test -s /var/lib/weida-gateway/identity.key")
        report("the guide to the Debian package, under systemd", "passed")

    def test_init_copies_a_private_password(self):
        self.machine.run(f"""dpkg --install *.deb
            install -m 600 <(echo s3cret) /root/password
            weida-gateway -c {FILE} init --broker 'mqtt://gateway@localhost#a' --password-file /root/password --to /a
            systemctl start weida-gateway""")

    def check_access(self):
        self.machine.run("weida-gateway identity init --key-file /etc/weida-gateway/keys/spare.key")
        access = self.machine.run("find /etc/weida-gateway -printf '%y %m %u %g\\n'")
        self.assertEqual(set(access.splitlines()), {"d 750 root weida-gateway", "f 640 root weida-gateway"})
        stranger = "setpriv --reuid nobody --regid nogroup --clear-groups"
        self.assertIn("sudo", self.assert_fails(f"{stranger} weida-gateway status"))

    def check_devices(self):
        process = self.process()
        certificate, first_login = blocks("Accept devices on port 443")
        self.machine.run(certificate)
        self.machine.run(f"cat >> {FILE}", *blocks("Accept devices on port 443", "toml"))
        revoked = self.machine.run(first_login)
        kept = self.machine.run("weida-gateway passwd generate press-8")
        # A renewal also loads the new password.
        self.machine.run(certificate)
        subscribe = device("exec mosquitto_sub -t commands/7", revoked)
        subscriber = subprocess.Popen(self.machine.command(subscribe), stderr=subprocess.DEVNULL)
        self.machine.wait_for("weida-gateway sessions | grep press-7")

        self.follow("Revoke a device")
        subscriber.wait(TIMEOUT)
        self.assert_fails(device("mosquitto_pub -t plant/7 -n", revoked))
        self.machine.run(device("mosquitto_pub -t plant/8 -n", kept))
        self.assertEqual(self.process(), process)

    def check_mistakes(self):
        for mistake in ["[limits", "no_such_key = 1"]:
            self.machine.run(f"echo '{mistake}' >> {FILE}")
            self.assert_fails("systemctl reload weida-gateway")
            self.machine.run(f"sed -i '$d' {FILE}; systemctl is-active weida-gateway")
        self.machine.run("systemctl reload weida-gateway; journalctl --sync")
        warnings = self.follow("Read the log")
        self.assertIn("no_such_key", warnings)
        self.assertIn(" WARN ", warnings)
        self.assertNotIn(" INFO ", warnings)


if __name__ == "__main__":
    unittest.main(verbosity=2, warnings="ignore")
