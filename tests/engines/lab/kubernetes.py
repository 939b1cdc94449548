"""A Kubernetes cluster: a control plane with DNS and a volume provisioner, and four nodes."""

from __future__ import annotations

import base64
import json
import secrets
import shlex
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from tests.engines.lab.commands import SCRIPTS, wait_until
from tests.engines.lab.hosts import Host
from tests.engines.lab.images import REGISTRY

NODE_NAMES: Final = ("kube-1", "kube-2", "kube-3", "kube-4")
POD_NETWORK: Final = "10.244.0.0/16"
SERVICE_NETWORK: Final = "10.96.0.0/16"
PAUSE_IMAGE: Final = f"{REGISTRY}/pause:lab"
PKI: Final = "/etc/kubernetes"
KUBECONFIG: Final = "/root/.kube/config"
LOAD_SECONDS: Final = 600

STORAGE_CLASS: Final = """
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: lab
  annotations: {storageclass.kubernetes.io/is-default-class: "true"}
provisioner: lab/directories
volumeBindingMode: WaitForFirstConsumer
"""

COREFILE: Final = f"""
cluster.local {{
    kubernetes {{
        kubeconfig {KUBECONFIG} lab
        ttl 30
    }}
}}
. {{
    hosts /etc/hosts {{
        reload 1s
        ttl 1
    }}
}}
"""

CONTAINERD_CONFIG: Final = f"""
version = 2

[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{PAUSE_IMAGE}"
# Lowering an OOM score needs CAP_SYS_RESOURCE, which some CI machines withhold.
restrict_oom_score_adj = true
disable_apparmor = true
cni.bin_dir = "/usr/lib/cni"
registry.config_path = "/etc/containerd/registries"
"""


class Kubernetes:
    """The cluster. `kubectl` and `helm` on the workstation act as its administrator."""

    def __init__(self, workstation: Host, control: Host, nodes: Sequence[Host]) -> None:
        self.workstation = workstation
        self.control = control
        """The control plane's host. Unlike the workstation, it resolves and reaches pods and Services."""
        self.nodes = list(nodes)

    def kubectl(
        self,
        arguments: str,
        *,
        check: bool = True,
        timeout: float = 120,
        stdin: str = "",
        env: Mapping[str, str] | None = None,
    ) -> str:
        """Run `kubectl` on the workstation, and return its stdout."""
        return self.workstation.run(f"kubectl {arguments}", check=check, timeout=timeout, stdin=stdin, env=env).stdout

    def get(self, arguments: str) -> Any:
        """Return the parsed output of `kubectl get`."""
        return json.loads(self.kubectl(f"get {arguments} --output json"))

    def apply(self, manifest: str, namespace: str | None = None) -> None:
        option = "" if namespace is None else f"--namespace {namespace}"
        self.kubectl(f"apply {option} --filename -", stdin=manifest)

    def create_namespace(self, name: str) -> None:
        """Create a namespace that enforces the restricted Pod Security Standard."""
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.apply(json.dumps({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}}))
        wait_until(lambda: self.get(f"serviceaccount default --namespace {name}"), f"{name} has a service account")

    def delete_namespaces(self, names: Sequence[str]) -> None:
        """Delete namespaces, and wait until they are gone."""
        if names:
            self.kubectl(f"delete namespace --ignore-not-found {shlex.join(names)}", timeout=300)

    def credentials(self, namespace: str) -> str:
        """Return the path of a kubeconfig on the workstation that has the `admin` role in one namespace only."""
        account = {"kind": "ServiceAccount", "name": "namespace-admin", "namespace": namespace}
        metadata = {"name": account["name"]}
        role = {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "admin"}
        binding = {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding", "metadata": metadata}
        objects = [
            {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata},
            {**binding, "roleRef": role, "subjects": [account]},
        ]
        self.apply(json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}), namespace)
        token = self.kubectl(f"create token {account['name']} --namespace {namespace} --duration 24h").strip()
        path = f"/root/.kube/{namespace}.json"
        self.workstation.write(path, self._kubeconfig(token, namespace), 0o600)
        return path

    def load_image(self, tag: str) -> None:
        """Copy an image from Docker to every node, where it replaces any image with that tag."""
        name = tag.removeprefix(f"{REGISTRY}/")
        mirrored = f"{REGISTRY}/{name}" if "/" in name or name != tag else f"{REGISTRY}/library/{name}"
        local = tag if name != tag else mirrored.replace(REGISTRY, "docker.io")
        self.workstation.run(f"docker tag {tag} {mirrored}; docker push {mirrored}", timeout=LOAD_SECONDS)
        pull = f"ctr --namespace k8s.io images pull --hosts-dir /etc/containerd/registries {local} >/dev/null"
        self._on_nodes(lambda node: node.run(pull, timeout=LOAD_SECONDS))

    def describe(self, namespace: str) -> str:
        """Return the pods, events and recent logs of a namespace, to explain a failure."""
        script = f"""
            kubectl --namespace {namespace} get pods,persistentvolumeclaims --output wide
            kubectl --namespace {namespace} events --types Warning
            for pod in $(kubectl --namespace {namespace} get pods --output name); do
                kubectl --namespace {namespace} logs "$pod" --all-containers --ignore-errors --prefix --tail 30 || true
            done
        """
        return self.workstation.run(f"exec 2>&1; {script}", check=False).stdout

    def start(self) -> None:
        """Start the cluster on hosts that are running, and wait until every node is ready."""
        kubeconfig = self._start_control_plane()
        self.workstation.write(KUBECONFIG, kubeconfig, 0o600)
        entry_point = shlex.quote('ENTRYPOINT ["/tini-static", "--", "/busybox", "sleep", "inf"]')
        self.workstation.run(
            f"tar -c -C /usr/bin busybox tini-static | docker import --change {entry_point} - {PAUSE_IMAGE}\n"
            f"docker push {PAUSE_IMAGE}"
        )
        self._on_nodes(lambda node: self._start_node(node, kubeconfig))
        self._add_routes(self.control)
        self.control.run(f"ip route add {SERVICE_NETWORK} via {self.nodes[0].address}")
        self.apply(STORAGE_CLASS)
        nodes = " ".join(f"node/{node.name}" for node in self.nodes)
        wait_until(lambda: self.kubectl(f"wait --for condition=Ready {nodes}"), "the nodes are ready", 300)

    def _start_control_plane(self) -> str:
        """Start the control plane, and return the administrator's kubeconfig."""
        control = self.control
        token = secrets.token_hex(16)
        control.write(f"{PKI}/tokens.csv", f"{token},admin,admin,system:masters\n", 0o600)
        # One self-signed key serves as the API server's TLS key and signs the service accounts' tokens.
        names = f"IP:{control.address},IP:10.96.0.1,DNS:kubernetes.default.svc,DNS:kubernetes.default.svc.cluster.local"
        control.run(
            f"openssl req -x509 -newkey rsa:2048 -noenc -days 365 -subj /CN=kubernetes -addext subjectAltName={names}"
            f" -addext keyUsage=digitalSignature,keyEncipherment,keyCertSign -keyout {PKI}/key -out {PKI}/certificate"
        )
        kubeconfig = self._kubeconfig(token, "default")
        control.write(KUBECONFIG, kubeconfig, 0o600)
        control.start_daemon("etcd", "etcd --data-dir /var/lib/etcd/lab --unsafe-no-fsync")
        control.start_daemon(
            "kube-apiserver",
            f"kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address {control.address}"
            f" --tls-cert-file {PKI}/certificate --tls-private-key-file {PKI}/key"
            f" --token-auth-file {PKI}/tokens.csv --authorization-mode RBAC"
            f" --service-account-key-file {PKI}/key --service-account-signing-key-file {PKI}/key"
            f" --service-account-issuer https://kubernetes.default.svc --service-cluster-ip-range {SERVICE_NETWORK}"
            f" --kubelet-client-certificate {PKI}/certificate --kubelet-client-key {PKI}/key"
            " --kubelet-preferred-address-types InternalIP",
        )
        wait_until(lambda: control.run("kubectl get --raw /readyz"), "the API server is ready", 300)
        common = f"--kubeconfig {KUBECONFIG} --leader-elect=false --secure-port 0"
        keys = f"--root-ca-file {PKI}/certificate --service-account-private-key-file {PKI}/key"
        control.start_daemon("kube-controller-manager", f"kube-controller-manager {common} {keys}")
        control.start_daemon("kube-scheduler", f"kube-scheduler {common}")
        control.write("/etc/Corefile", COREFILE)
        control.start_daemon("coredns", "coredns -conf /etc/Corefile")
        control.write("/opt/provision_volumes.py", (SCRIPTS / "provision_volumes.py").read_text(encoding="utf-8"))
        control.start_daemon("volumes", f"python3 /opt/provision_volumes.py {KUBECONFIG}")
        return kubeconfig

    def _start_node(self, node: Host, kubeconfig: str) -> None:
        bridge = {"type": "bridge", "bridge": "cni0", "isDefaultGateway": True, "hairpinMode": True}
        addresses = {"type": "host-local", "subnet": self._pod_subnet(node)}
        network = {"cniVersion": "1.0.0", "name": "lab", "plugins": [{**bridge, "ipam": addresses}]}
        files = {
            KUBECONFIG: kubeconfig,
            f"{PKI}/certificate": self.control.read(f"{PKI}/certificate"),
            f"{PKI}/kubelet.json": json.dumps(self._kubelet_config()),
            "/etc/cni/net.d/lab.conflist": json.dumps(network),
            "/etc/containerd/config.toml": CONTAINERD_CONFIG,
            "/etc/containerd/registries/_default/hosts.toml": f'[host."http://{REGISTRY}"]\n',
        }
        for path, text in files.items():
            node.write(path, text)
        self._add_routes(node)
        node.start_daemon("containerd", "containerd")
        wait_until(lambda: node.run("ctr version"), f"containerd has started on {node.name}")
        zone = f"topology.kubernetes.io/zone=zone-{self.nodes.index(node) + 1}"
        node.start_daemon(
            "kubelet",
            f"kubelet --config {PKI}/kubelet.json --kubeconfig {KUBECONFIG}"
            f" --node-ip {node.address} --node-labels {zone}",
        )
        # With these two zeros, kube-proxy leaves the kernel's connection table size and its own OOM score unchanged.
        node.start_daemon(
            "kube-proxy",
            f"kube-proxy --kubeconfig {KUBECONFIG} --cluster-cidr {POD_NETWORK}"
            " --conntrack-max-per-core 0 --oom-score-adj 0",
        )

    def _kubelet_config(self) -> dict[str, Any]:
        return {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            # Only the API server may call a kubelet. Otherwise any pod could run commands in any other pod.
            "authentication": {
                "anonymous": {"enabled": False},
                "webhook": {"enabled": False},
                "x509": {"clientCAFile": f"{PKI}/certificate"},
            },
            "authorization": {"mode": "AlwaysAllow"},
            "clusterDNS": [self.control.address],
            "clusterDomain": "cluster.local",
            "resolvConf": "",
            # The nodes share the machine's disk and memory, so their usage is no reason to evict a pod or an image.
            "evictionHard": {"memory.available": "50Mi"},
            "imageGCHighThresholdPercent": 100,
            "failSwapOn": False,
        }

    def _pod_subnet(self, node: Host) -> str:
        return f"10.244.{self.nodes.index(node) + 1}.0/24"

    def _add_routes(self, host: Host) -> None:
        """Route the pod subnets of the other nodes, and let pods reach the lab's hosts with their node's address."""
        routes = [
            f"ip route add {self._pod_subnet(node)} via {node.address}" for node in self.nodes if node is not host
        ]
        masquerade = f"iptables -t nat -A POSTROUTING -s {POD_NETWORK} ! -d {POD_NETWORK} -o eth0 -j MASQUERADE"
        host.run("\n".join([*routes, masquerade, "sysctl -w net.ipv4.ip_forward=1"]))

    def _kubeconfig(self, token: str, namespace: str) -> str:
        certificate = base64.b64encode(self.control.read(f"{PKI}/certificate").encode()).decode()
        cluster = {"server": f"https://{self.control.address}:6443", "certificate-authority-data": certificate}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "lab", "cluster": cluster}],
            "users": [{"name": "lab", "user": {"token": token}}],
            "contexts": [{"name": "lab", "context": {"cluster": "lab", "user": "lab", "namespace": namespace}}],
            "current-context": "lab",
        }
        return json.dumps(config)

    def _on_nodes(self, action: Callable[[Host], object]) -> None:
        with ThreadPoolExecutor(len(self.nodes)) as pool:
            list(pool.map(action, self.nodes))
