"""A Kubernetes of one node, which enforces RBAC and the Pod Security level `restricted`."""

import json
import os
from pathlib import Path

import images
from sandbox import CACHE, HOST, attempt, run, start, wait_until, write

POD_NETWORK = "10.88.0.0/24"
VOLUMES = 16

# kubelet requires these settings of the whole machine, so it is shown files with them instead.
KERNEL_SETTINGS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1000000,
    "kernel/keys/root_maxbytes": 25000000,
}


def get(arguments):
    return json.loads(run(f"kubectl get -o json {arguments}"))


def load(archive):
    run(f"ctr -n k8s.io images import {archive} && rm {archive}")


def start_api_server():
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    run(f"{new} -subj /CN=cluster -keyout ca.key -out ca.crt")
    run(f"{new} -subj /CN=node -CA ca.crt -CAkey ca.key -keyout api.key -out api.crt "
        f"-addext basicConstraints=CA:FALSE -addext subjectAltName=IP:{HOST},IP:10.96.0.1")
    run("openssl ec -in api.key -pubout -out api.pub")
    token = os.urandom(16).hex()
    write("tokens", f"{token},admin,1,system:masters\n")
    os.environ["KUBECONFIG"] = str(write("kubeconfig", f"""
        apiVersion: v1
        kind: Config
        current-context: test
        users: [{{ name: test, user: {{ token: "{token}" }} }}]
        clusters: [{{ name: test, cluster: {{ server: "https://{HOST}:6443", certificate-authority: ca.crt }} }}]
        contexts: [{{ name: test, context: {{ cluster: test, user: test }} }}]"""))
    start("etcd --data-dir /var/lib/etcd")
    start(f"""kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address={HOST}
        --service-cluster-ip-range=10.96.0.0/16 --tls-cert-file=api.crt --tls-private-key-file=api.key
        --authorization-mode=RBAC --token-auth-file=tokens --service-account-issuer=https://node
        --service-account-key-file=api.pub --service-account-signing-key-file=api.key
        --kubelet-preferred-address-types=InternalIP --enable-priority-and-fairness=false""")


def start_containerd():
    addresses = {"type": "host-local", "subnet": POD_NETWORK}
    bridge = {"type": "bridge", "bridge": "pods", "isDefaultGateway": True, "hairpinMode": True, "ipam": addresses}
    write("cni/pods.conflist", json.dumps({"cniVersion": "0.4.0", "name": "pods", "plugins": [bridge]}))
    write("containerd.toml", f"""
        version = 2
        root = "{Path.cwd()}/containerd"
        disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = "pause:local"
        restrict_oom_score_adj = true
        disable_apparmor = true
        cni = {{ bin_dir = "{CACHE}/node-tools/lib/cni", conf_dir = "{Path.cwd()}/cni" }}""")
    start("containerd --config containerd.toml")
    wait_until("containerd listens", Path("/run/containerd/containerd.sock").exists)
    load(images.pause())


def start_kubelet():
    for name, value in KERNEL_SETTINGS.items():
        file = write(f"sysctl/{name}", str(value))
        run(f"mount --bind {file} /proc/sys/{name}")
    write("kubelet.yaml", f"""
        apiVersion: kubelet.config.k8s.io/v1beta1
        kind: KubeletConfiguration
        authentication: {{ anonymous: {{ enabled: true }}, webhook: {{ enabled: false }} }}
        authorization: {{ mode: AlwaysAllow }}
        failSwapOn: false
        protectKernelDefaults: true
        oomScoreAdj: 0
        clusterDNS: [{HOST}]
        clusterDomain: cluster.local
        resolvConf: ""
        evictionHard: {{ memory.available: 1Mi }}
        imageGCHighThresholdPercent: 100
        volumePluginDir: /var/lib/volume-plugins""")
    start(f"kubelet --kubeconfig kubeconfig --config kubelet.yaml --node-ip {HOST} --root-dir {Path.cwd()}/kubelet")


def create_volumes():
    """kubelet applies `fsGroup` to a local volume, as to a cloud's disk."""
    objects = ["""
        apiVersion: storage.k8s.io/v1
        kind: StorageClass
        metadata: { name: local, annotations: { storageclass.kubernetes.io/is-default-class: "true" } }
        provisioner: kubernetes.io/no-provisioner
        allowVolumeExpansion: true"""]
    for number in range(VOLUMES):
        folder = Path.cwd() / f"volume-{number}"
        folder.mkdir()
        objects.append(f"""
            apiVersion: v1
            kind: PersistentVolume
            metadata: {{ name: {folder.name} }}
            spec:
              storageClassName: local
              capacity: {{ storage: 50Gi }}
              accessModes: [ReadWriteOnce]
              local: {{ path: {folder} }}
              nodeAffinity:
                required:
                  nodeSelectorTerms:
                    - matchExpressions: [{{ key: kubernetes.io/hostname, operator: Exists }}]""")
    run("kubectl create --validate=false -f -", "\n---\n".join(objects))


def start_node():
    start_api_server()
    start_containerd()
    wait_until("the API server is ready", lambda: attempt("kubectl get --raw /readyz").returncode == 0)
    for program in ["kube-controller-manager --root-ca-file=ca.crt", "kube-scheduler"]:
        start(f"{program} --kubeconfig kubeconfig --leader-elect=false --secure-port=0")
    start_kubelet()
    start(f"""kube-proxy --kubeconfig kubeconfig --cluster-cidr={POD_NETWORK} --oom-score-adj=0
        --conntrack-max-per-core=0 --conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0""")
    write("Corefile", f""".:53 {{
        bind {HOST}
        kubernetes cluster.local {{
            kubeconfig kubeconfig test
        }}
    }}""")
    start("coredns -conf Corefile")
    run("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
    create_volumes()
