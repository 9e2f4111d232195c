"""Assembles images from this machine's programs, so that the tests need no registry.

Each function returns the path of an archive that containerd and Docker can load.
"""

import hashlib
import json
import os
import re
import shutil
import tempfile
from pathlib import Path

from sandbox import GATEWAY, REPOSITORY, attempt, run, write


def assemble(names, programs, prepare="true", **config):
    """`programs` go to /bin, and the script `prepare` adds other files to its working directory."""
    folder = Path(tempfile.mkdtemp(dir=".")).absolute()
    root = folder / "root"
    run(f"mkdir -p {root}/{{bin,etc,tmp}} && cd {root} && {prepare}")
    for program in programs:
        shutil.copy(shutil.which(program), root / "bin")
    needed = attempt(rf"find {root} -type f \( -perm -u+x -o -name '*.so' \) -exec ldd {{}} +").stdout
    for library in set(re.findall(r"(/\S+) \(0x", needed)):
        run(f"cp -L --parents {library} {root}")
    run(f"tar -C {root} -cf {folder}/layer.tar . && rm -r {root}")
    digest = hashlib.sha256((folder / "layer.tar").read_bytes()).hexdigest()
    description = {
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine],
        "os": "linux",
        "config": {"Env": ["PATH=/bin"], **config},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
    }
    write(folder / "config.json", json.dumps(description))
    write(folder / "manifest.json", json.dumps([{"Config": "config.json", "RepoTags": names, "Layers": ["layer.tar"]}]))
    run(f"cd {folder} && tar -cf image.tar --remove-files *")
    return folder / "image.tar"


def gateway(name):
    """Has the files of docker/stage, and the settings of the last stage of docker/Dockerfile."""
    stage = (REPOSITORY / "docker/Dockerfile").read_text().split("FROM scratch")[1]

    def instruction(keyword):
        return " ".join(re.findall(rf"(?m)^{keyword} (.*)", stage))

    options, command = instruction("HEALTHCHECK").split(" CMD ")
    health = {"Test": ["CMD", *json.loads(command)]}
    for option, number, unit in re.findall(r"--(\S+)=(\d+)(s?)", options):
        health[option.title().replace("-", "")] = int(number) * (10**9 if unit else 1)
    return assemble(
        [name], [], f"{REPOSITORY}/docker/stage {GATEWAY} .",
        Entrypoint=json.loads(instruction("ENTRYPOINT")),
        Cmd=json.loads(instruction("CMD")),
        Env=instruction("ENV").replace('"$IMAGE"', name).split(),
        User=instruction("USER"),
        WorkingDir=instruction("WORKDIR"),
        Volumes={instruction("VOLUME"): {}},
        Healthcheck=health,
    )


def pause():
    return assemble(["pause:local"], ["sleep"], Entrypoint=["sleep", "infinity"])


def nats():
    return assemble(["nats:2", "nats:2.15"], ["nats-server"], Entrypoint=["nats-server"])


def nats_box():
    script = Path(__file__).with_name("nats")
    return assemble(["natsio/nats-box:latest"], ["sh", "bash", "sleep", "timeout", script])


def haproxy():
    command = "haproxy -W -db -f /usr/local/etc/haproxy/haproxy.cfg"
    return assemble(["haproxy:lts"], ["haproxy"], Entrypoint=command.split(), StopSignal="SIGUSR1")


def mosquitto():
    return assemble(
        ["eclipse-mosquitto:2"], ["mosquitto", "mosquitto_pub", "mosquitto_sub"],
        r"printf 'root:x:0:0::/:\nmosquitto:x:1883:1883::/:\n' > etc/passwd",
        Cmd=["mosquitto", "-c", "/mosquitto/config/mosquitto.conf"],
    )


def rabbitmq():
    return assemble(
        ["rabbitmq:4-management"], "sh basename cat date dirname env expr id mkdir readlink".split(),
        "cp -RP --parents /usr/lib/erlang /usr/lib/rabbitmq . && ln -s ../bin usr/bin",
        Cmd=["rabbitmq-server"],
        Env=["PATH=/usr/lib/rabbitmq/bin:/usr/lib/erlang/bin:/bin", "HOME=/var/lib/rabbitmq",
             "RABBITMQ_LOGS=-", "RUNNING_UNDER_SYSTEMD=true"],
    )
